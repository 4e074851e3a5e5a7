"""What the fake ports of all harnesses have in common."""

from __future__ import annotations

from typing import Any

from coterie.protocols.plugin import Command, Message, Shortage


class FakePort:
    """Derives every clock from `now`, and fails the test on an effect that it does not expect.

    A harness overrides the effects that its plugin may have. This class has no state, because
    the cache search pickles and compares ports.
    """

    def now(self) -> float:
        raise NotImplementedError

    def clock(self) -> float:
        return self.now()

    def log_time_us(self, group: int) -> int:
        return int(self.now() * 1e6)

    def real_time_us(self, group: int) -> int:
        return self.log_time_us(group)

    def real_time_known(self, group: int) -> bool:
        return True

    def wall_times_us(self, group: int) -> tuple[int, int]:
        return self.real_time_us(group), self.real_time_us(group)

    def marked_wall_times_us(self, group: int, lag_max_us: int) -> tuple[int, int] | None:
        return self.wall_times_us(group) if self.real_time_known(group) else None

    def memory_shortage(self, group: int) -> Shortage | None:
        return None

    def shortages(self, group: int) -> list[Shortage]:
        shortage = self.memory_shortage(group)
        return [] if shortage is None else [shortage]

    def report_levels(self, levels) -> None:
        pass

    def send(self, to: str, message: Message) -> None:
        raise AssertionError(f"unexpected message to {to}: {message}")

    def publish(self, topic: bytes, message: Message) -> None:
        raise AssertionError(f"unexpected publication: {message}")

    def propose(self, group: int, command: Command, token: Any) -> None:
        raise AssertionError(f"unexpected proposal in group {group}: {command}")

    def read(self, group: int, token: Any) -> None:
        raise AssertionError(f"unexpected read in group {group}")
