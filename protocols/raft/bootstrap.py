"""Lets an empty node join an existing cluster or bootstrap a new one.

Only the first configured node bootstraps, and only after a majority of the configured nodes
reported that they have no cluster. A node that lost its disk therefore joins the existing cluster,
under a new incarnation that has never voted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from ..errors import Code
from ..plugin import Failure
from ..records import VOTERS_MAX, Configuration, Identity, Member, NodeId
from .group import FOREVER, Group, Role
from .membership import encode
from .messages import Introduce, Introduced
from .turn import Turn

REMIND_EVERY_BEATS = 20

PluginSet = tuple[tuple[str, int], ...]

_decoder = msgspec.msgpack.Decoder(Configuration)


def compare_plugins(ours: PluginSet, theirs: PluginSet) -> Failure | None:
    """Return a failure that lists how this node's plugins differ from the cluster's, if they do."""
    lacking = [f"{name} {version}" for name, version in theirs if (name, version) not in ours]
    extra = [f"{name} {version}" for name, version in ours if (name, version) not in theirs]
    if not lacking and not extra:
        return None
    parts = [f"lacks {', '.join(lacking)}"] * bool(lacking)
    parts += [f"has extra plugins {', '.join(extra)}"] * bool(extra)
    text = f"this node {' and '.join(parts)}: install the plugins its cluster was created with"
    if not lacking:
        text += " (others are added by restoring a backup)"
    if any(part.startswith("mesi ") for part in (*lacking, *extra)):
        text += ", and give every node the same --store"
    return Failure(Code.PLUGINS_DIFFER, text, (*lacking, *extra))


class Bootstrap:
    """Exchanges introductions until the node has a cluster and its incarnation is recorded.

    `deadline` is when to send the next `Introduce`. `members` returns the nodes of group 0.
    """

    def __init__(
        self, turn: Turn[Group], configured: Sequence[Member], plugins: PluginSet,
        join: Callable[[int, bytes], None], members: Callable[[], Iterable[NodeId]],
    ) -> None:  # fmt: skip
        self.turn = turn
        self.identity = turn.identity
        self.configured = sorted(configured, key=lambda member: member.node)
        self.plugins = plugins
        self.join = join
        self.members = members
        self.cluster = 0
        self.payload = b""
        self.empty: dict[NodeId, Member] = {}
        self.asked: list[NodeId] = []
        self.began_at = 0.0
        self.deadline = FOREVER
        self.decided = False

    def begin(self) -> None:
        self.began_at = self.deadline = self.turn.port.now()

    def us(self) -> Member:
        identity: Identity = self.identity
        return Member(
            identity.node, identity.incarnation, True, identity.client_endpoint,
            identity.peer_endpoint, identity.publish_endpoint,
        )  # fmt: skip

    def introduce(self) -> None:
        """Send `Introduce` to every known peer and schedule the next one."""
        port, settings = self.turn.port, self.turn.settings
        self.deadline = port.now() + settings.introduce_s
        message = Introduce(self.cluster, self.us(), self.plugins)
        for node in dict.fromkeys((*self.turn.configured, *self.members())):
            if node != self.identity.node:
                port.send(node, message)
        self.try_bootstrap()

    def remind(self, control: Group) -> None:
        """As leader, repeat our address to silent peers: they may be replying to an old one."""
        beat = self.turn.beat
        if control.role is Role.LEADER and beat % REMIND_EVERY_BEATS == 0:
            for peer in control.peers.values():
                if peer.heard_beat < beat - REMIND_EVERY_BEATS:
                    message = Introduce(self.cluster, self.us(), self.plugins)
                    self.turn.port.send(peer.node, message)

    def answer(self, message: Introduce, recorded: int, removed: bool) -> None:
        node = message.member.node
        if not self.cluster and node in self.turn.configured and node not in self.asked:
            self.asked.append(node)
        answer = Introduced(
            self.cluster, self.us(), self.plugins, message.member.incarnation, recorded,
            self.payload, removed,
        )  # fmt: skip
        self.turn.port.send(node, answer)

    def on_introduced(self, message: Introduced) -> None:
        """Join the responder's cluster, or count the responder as empty."""
        if message.removed and message.asker == self.identity.incarnation:
            text = "this node was removed from its cluster; to add it again, empty its directory"
            self.turn.port.stop(Failure(Code.REMOVED, text))
            return
        if self.cluster or self.decided:
            return
        if message.cluster:
            # Prefer the plugin set of the bootstrap entry; not every responder still has it.
            payload = message.founding
            founding = _decoder.decode(payload) if payload else None
            theirs = founding.plugins if founding else message.plugins
            differ = compare_plugins(self.plugins, theirs)
            if differ is not None:
                self.turn.port.stop(differ)
                return
            ours = founding is not None and any(
                (member.node, member.incarnation) == (self.identity.node, self.identity.incarnation)
                for member in founding.members
            )
            self.decided = True
            self.join(message.cluster, payload if ours else b"")
        elif message.asker == self.identity.incarnation and self._configured(message.member):
            self.empty[message.member.node] = message.member
            self.try_bootstrap()

    def try_bootstrap(self) -> None:
        """Create the cluster if this is the first configured node and enough peers are empty."""
        configured, us = self.configured, self.us()
        if self.cluster or self.decided or configured[0].node != us.node:
            return
        port, settings = self.turn.port, self.turn.settings
        names = [member.node for member in configured]
        heard = {us.node: us, **self.empty}
        waited = port.now() >= self.began_at + settings.bootstrap_s
        if 2 * len(heard) <= len(names) or not (waited or len(heard) == len(names)):
            return
        # Prefer nodes that responded: a majority of the voters must be running.
        voters = sorted(names, key=lambda name: name not in heard)[:VOTERS_MAX]
        members = tuple(
            self._recorded(member, heard.get(member.node), member.node in voters)
            for member in configured
        )
        cluster = port.random.getrandbits(64) or 1
        self.decided = True
        self.join(cluster, encode(Configuration(cluster, members, self.plugins)))

    def _configured(self, member: Member) -> bool:
        return member.node in self.turn.configured and member.node != self.identity.node

    @staticmethod
    def _recorded(configured: Member, heard: Member | None, voter: bool) -> Member:
        if heard is None:
            return msgspec.structs.replace(configured, incarnation=0, voter=voter)
        return Member(
            configured.node, heard.incarnation, voter,
            heard.client_endpoint or configured.client_endpoint,
            heard.peer_endpoint or configured.peer_endpoint,
            heard.publish_endpoint or configured.publish_endpoint,
        )  # fmt: skip

    def joined(self, cluster: int) -> None:
        """Record the cluster id and tell the peers that asked while we had none."""
        self.cluster = cluster
        asked, self.asked = self.asked, []
        for node in asked:
            port = self.turn.port
            port.send(node, Introduced(cluster, self.us(), self.plugins, 0, 0, self.payload))
