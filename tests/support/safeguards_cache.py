"""Removable safeguards of the cache; see `safeguards.py`."""

from __future__ import annotations

from coterie.protocols.mesi.cacher.invalidation import Invalidator
from coterie.protocols.mesi.home.router import Router

from support.safeguard_registry import Patch, safeguard


@safeguard(
    test="protocols/mesi/test_mixed_modes.py::test_a_late_acknowledgement_leaves_the_writer_recorded"
)
def writer_lines_use_the_invalidation_scale(patch: Patch) -> None:
    """A durable cache's floors include the volatile offset, and its writers' lines do not."""

    def with_offset(self, cache):
        return self._home.port.moment(self._home.group).number + self.volatile.offset

    def take_acks(self, group):
        return [(*name, floor) for name, floor in self.acks.pop(group, {}).items()]

    patch.setattr(Router, "latest_version", with_offset)
    patch.setattr(Invalidator, "take_acks", take_acks)
