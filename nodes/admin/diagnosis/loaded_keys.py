"""Compares the keys that the nodes say they have loaded."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from ...monitoring.reasons import Cause, Reason
from ..report import LoadedKeys, Report

COLUMNS = ("NODE", "OWN KEY", "CLUSTER KEYS", "ADMIN KEYS")
SHOWN = 8
"""Characters of a public key in the table."""

Reports = Mapping[str, Report]


def rows(reports: Reports) -> list[tuple[str, ...]]:
    """A row of `COLUMNS` per node with keys. A node listens with its first cluster key."""
    return [
        (
            name,
            keys.own[:SHOWN] or "none",
            " ".join(key[:SHOWN] for key in keys.cluster),
            " ".join(key[:SHOWN] for key in keys.admins),
        )
        for name, keys in _loaded(reports).items()
    ]


def wrong_keys(reports: Reports, newest: str) -> dict[str, Reason]:
    """The members whose own key is not the one that the node `newest` lists for them."""
    loaded = _loaded(reports)
    listed = loaded[newest].members if newest in loaded else {}
    return {
        name: Reason(
            Cause.KEYS,
            f"the members refuse {name}, which does not run with its listed key {key[:SHOWN]}",
            f"restart {name} with its own node.key; if that is lost, remove and add the node",
        )
        for key, name in listed.items()
        if name in loaded and loaded[name].own != key
    }


def problems(reports: Reports, ours: Sequence[str] = ()) -> Iterator[Reason]:
    """`ours` are the cluster keys in the caller's file, which a rotation changes first."""
    loaded = _loaded(reports)
    for name, keys in loaded.items():
        if keys.failure:
            message = f"{name} runs on the keys that it loaded earlier: {keys.failure}"
            yield Reason(Cause.KEYS, message, "correct the file before the node restarts")
        if keys.owner != name:
            yield Reason(
                Cause.KEYS,
                f"{name} has a copy of {keys.owner}'s key file, which its removal cannot revoke",
                f"remove {name}, delete the copy, and add it with a key from 'coterie keys add'",
            )
        if not keys.admits_cluster_key and any(_outlived(keys, one) for one in loaded.values()):
            yield Reason(
                Cause.KEYS,
                f"{name} knows no other member's key: all were replaced while it was away",
                f"start {name} empty, with the members as its peers; see 'A node knows no member'"
                " in docs/runbook.md",
            )
    steps: dict[tuple[str, ...], list[str]] = {}
    for name, keys in loaded.items():
        steps.setdefault((*keys.cluster, "", *keys.admins), []).append(name)
    parties = [", ".join(names) for names in steps.values()]
    if loaded and ours and all(keys.cluster != [*ours] for keys in loaded.values()):
        parties.append("this command")
    if len(parties) > 1:
        yield Reason(
            Cause.KEYS,
            f"the key files are at different steps of a rotation ({'; '.join(parties)})",
            "copy the latest files to where they are used before the next step of 'keys rotate'",
        )
    own = [name for name, keys in loaded.items() if keys.own]
    if own and any(keys.admits_cluster_key for keys in loaded.values()):
        yield Reason(
            Cause.KEYS,
            "the cluster key still opens every port, because not every member's own key is listed",
            "give each member a key with 'coterie keys add' and start it",
        )


def _outlived(keys: LoadedKeys, other: LoadedKeys) -> bool:
    """Whether a node is all that its list has in common with the later list of another."""
    common = keys.members.keys() & other.members.keys()
    return common == {keys.own} and other.own in other.members.keys() - common


def _loaded(reports: Reports) -> dict[str, LoadedKeys]:
    return {name: one.process.keys for name, one in reports.items() if one.process.keys}
