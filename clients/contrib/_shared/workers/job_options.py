"""Reads a job's key and group from a framework's options, headers or labels."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any, NamedTuple

from ....queues.requests import IF_EXISTS, IfExists, identifier

PREFIX = "coterie_"
KEY_OPTION, IF_EXISTS_OPTION, GROUP_OPTION = "coterie_key", "coterie_if_exists", "coterie_group"
NAMES = KEY_OPTION, IF_EXISTS_OPTION, GROUP_OPTION


class JobOptions(NamedTuple):
    """The arguments of `Queue.put` that have these names."""

    key: str | None = None
    if_exists: IfExists = "keep"
    group: str | None = None

    @staticmethod
    def read(options: Mapping[Any, Any], own: Container[str] = ()) -> JobOptions:
        """Return a task's options, or `PLAIN` itself if it has none. A value of None is no option.

        `own` has the names with the prefix that an adapter sets. Raises ValueError or TypeError.
        """
        is_plain = True
        for name in options:
            if isinstance(name, str) and name.startswith(PREFIX) and name not in own:
                if name not in NAMES:
                    raise ValueError(f"unknown option {name!r:.100}; use {', '.join(NAMES)}")
                is_plain = False
        if is_plain:
            return PLAIN
        key = identifier(KEY_OPTION, options.get(KEY_OPTION)) or None
        group = identifier(GROUP_OPTION, options.get(GROUP_OPTION)) or None
        if (if_exists := options.get(IF_EXISTS_OPTION)) is None:
            return JobOptions(key, "keep", group)
        if if_exists not in tuple(IF_EXISTS):
            choices = ", ".join(map(repr, IF_EXISTS))
            raise ValueError(f"{IF_EXISTS_OPTION} must be one of {choices}; not {if_exists!r:.100}")
        if key is None and if_exists != "keep":
            raise ValueError(f"{IF_EXISTS_OPTION}={if_exists!r} needs a {KEY_OPTION}")
        return JobOptions(key, if_exists, group)

    def for_retry(self) -> JobOptions:
        """Return those of a message that continues a job, which neither yields nor replaces."""
        return self if self.key is None else self._replace(if_exists="add")

    def refuse_key_in(self, what: str) -> None:
        """Raise ValueError if the task has a key. It is a part of a `what`, such as "chord"."""
        if self.key is not None:
            raise ValueError(
                f"a part of a {what} cannot have a {KEY_OPTION}, because another task with that "
                f"key could take its place; remove the key {self.key!r}, or send the task alone"
            )


PLAIN = JobOptions()
