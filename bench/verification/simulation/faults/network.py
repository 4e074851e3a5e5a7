"""Network faults. A cut drops frames and a clog delays them, per direction and for a while."""

from __future__ import annotations

from ..node import SimulatedNode
from .injector import Faults, Kinds

CUTS_S = (0.1, 0.5, 2.0, 4.0)
SWIZZLE_S = 3.0
STALL_MAX_S = 1.5


def _cut_s(faults: Faults) -> float:
    return faults.random.choice(CUTS_S) * faults.random.random()


def isolate(faults: Faults, node: SimulatedNode) -> None:
    """A node is cut off from all others."""
    faults.count("isolate", node.name)
    _isolate(faults, node.name, faults.scheduler.now + _cut_s(faults))


def _isolate(faults: Faults, name: str, until: float) -> None:
    for other in faults.cluster.nodes:
        if other != name:
            faults.network.cut_both(name, other, until)


def split(faults: Faults, node: SimulatedNode) -> None:
    """Nodes and clients are partitioned into two sides."""
    names = [*faults.cluster.nodes, *faults.clients.names()]
    faults.random.shuffle(names)
    half = faults.random.randint(1, max(1, len(names) - 1))
    faults.count("split", " ".join(names[:half]))
    until = faults.scheduler.now + _cut_s(faults)
    for one in names[:half]:
        for other in names[half:]:
            faults.network.cut_both(one, other, until)


def cut(faults: Faults, node: SimulatedNode) -> None:
    """The link between a node and another node or a client is cut."""
    other = faults.random.choice(faults.others(node))
    faults.count("cut", f"{node.name} - {other}")
    until = faults.scheduler.now + _cut_s(faults)
    faults.network.cut_both(node.name, other, until)


def cut_one_way(faults: Faults, node: SimulatedNode) -> None:
    """A link is cut in one direction."""
    sender, to = node.name, faults.random.choice(faults.others(node))
    if faults.random.random() < 0.5:
        sender, to = to, sender
    faults.count("cut_one_way", f"{sender} -> {to}")
    faults.network.cut(sender, to, faults.scheduler.now + _cut_s(faults))


def swizzle(faults: Faults, node: SimulatedNode) -> None:
    """Some nodes are cut off one after the other, and come back in another order."""
    names = list(faults.cluster.nodes)
    faults.random.shuffle(names)
    names = names[: faults.random.randint(1, len(names))]
    faults.count("swizzle", " ".join(names))
    span_s, now = faults.random.random() * SWIZZLE_S, faults.scheduler.now
    begins = sorted(faults.random.random() * span_s for _ in names)
    for name, begin in zip(names, begins, strict=True):
        until = now + span_s * (1.0 + faults.random.random())
        faults.later(begin, lambda name=name, until=until: _isolate(faults, name, until))  # type: ignore[misc]


def clog(faults: Faults, node: SimulatedNode) -> None:
    """A node's outgoing frames are held back and then arrive in a burst."""
    others = faults.others(node)
    if faults.random.random() < 0.5:
        others = [faults.random.choice(others)]
    faults.count("clog", f"{node.name} -> {' '.join(others)}")
    until = faults.scheduler.now + _cut_s(faults)
    for other in others:
        faults.network.clog(node.name, other, until)


def stall_client(faults: Faults, node: SimulatedNode) -> None:
    """A client's connections stall in one direction or both. As over TCP, nothing is lost."""
    client, draw = faults.random.choice(faults.clients.names()), faults.random.random()
    until = faults.scheduler.now + faults.random.uniform(0.1, STALL_MAX_S)
    faults.count("stall_client", f"{client} until {until:.6f}")
    for name in faults.cluster.nodes:
        if draw < 0.75:
            faults.network.clog(client, name, until)
        if draw > 0.5:
            faults.network.clog(name, client, until)


def storm(faults: Faults, node: SimulatedNode) -> None:
    """For a while most frames are dropped, duplicated, reordered or late."""
    faults.count("storm")
    faults.network.storm(faults.scheduler.now + _cut_s(faults))


KINDS: Kinds = {
    "isolate": (isolate, 1.5),
    "split": (split, 0.7),
    "cut": (cut, 1.5),
    "cut_one_way": (cut_one_way, 1.5),
    "swizzle": (swizzle, 0.5),
    "clog": (clog, 0.7),
    "stall_client": (stall_client, 2.0),
    "storm": (storm, 0.5),
}
