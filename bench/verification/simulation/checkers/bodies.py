"""Reads the simulated nodes' body files directly, to check what the nodes have kept."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from .....nodes.storage.bodies import file_name
from .....protocols.queue.state.files import decode_block
from .....protocols.queue.state.records import Record, SealedRow
from .....protocols.replica.body_files import Blocks, BodyFile, FileName
from ..node import SimulatedNode
from ..violation import Violation


def _blocks(node: SimulatedNode, group: int, file: BodyFile) -> Blocks:
    assert node.engine is not None
    name = FileName(group, file.number, file.size)
    data = node.engine.bodies.store.unwritten.get(name) or node.storage.snapshot_disk.contents(
        file_name(name)
    )
    return file.split(0, file.count, data)


def incomplete_files(node: SimulatedNode) -> Iterator[tuple[int, BodyFile]]:
    """The (group, file) pairs that a running node needs, and lacks or has with damage."""
    assert node.engine is not None
    for group, replica in node.engine.replicas.items():
        for file in replica.body_files.live.values():
            if None in _blocks(node, group, file):
                yield group, file


def body_of(nodes: Mapping[str, SimulatedNode], group: int, table: Any, record: Record) -> bytes:
    """A record's body, from any node that has it intact."""
    row = record.row
    if type(row) is not SealedRow:
        return row.body
    file = table.shared.files.uses[row.file].file
    for node in nodes.values():
        block = _blocks(node, group, file)[row.block] if node.up else None
        if block and (found := decode_block(block)[row.position]) is not None:
            return found.body
    raise Violation(f"no node has the body of message {record.id} in group {group}")


def unrepaired(nodes: Mapping[str, SimulatedNode]) -> str:
    """Name a file that a node has yet to copy, or return "". Only a fault may damage a file
    unnoticed."""
    for node in nodes.values():
        if node.engine is None:
            continue
        for group, file in incomplete_files(node):
            wanted = file.number in node.engine.bodies.store.wanted.get(group, {})
            if wanted or not node.storage.snapshot_disk.ever_damaged:
                return f"{node.name} lacks body file {file.number} of group {group}"
    return ""
