"""What becomes of a bug in a third-party plugin.

An error in code that changes or loads the plugin's state is a `PluginError`. The replica then stops
the plugin, and goes on without it (`hosted_machine.py`). Any other error fails at most one call,
and is logged. A bug in a built-in protocol always stops the node.
"""

from __future__ import annotations

import re
import traceback

import msgspec

from ..errors import Code
from ..plugin import Failure
from ..replica.migrations import UnsupportedVersion as UnsupportedVersion

PLUGIN_FAULT = "plugin fault"
"""In the `detail` of a failure that a plugin's bug caused."""

PLUGIN_STOPPED = "plugin stopped"
"""The event in a node's log."""

TEXT_MAX = 500

_BUILT_IN = __name__.removesuffix("plugin_hosting.faults")
_UNSURE = "; it may have taken effect"
_PUBLIC_PART = re.compile(r"plugin '[^']*' failed in [^:]*: \w*")


class HistoryChanged(Exception):
    """The installed code would undo or alter acknowledged operations."""


class Diverged(Exception):
    """This replica differs from a majority of the voters."""


SNAPSHOT = "snapshot"
"""The place that a fault names if the plugin could not be saved."""


class PluginError(UnsupportedVersion):
    """A plugin has failed at the entry `index`, or else 0. It keeps no frame of the plugin."""

    needs_resync = False
    """The code may be right: this replica differs, or other code has served that entry."""

    has_second_try = False
    """The replica is rebuilding the plugin, to see whether the error was transient."""

    def __init__(self, plugin: str, where: str, error: BaseException, index: int = 0) -> None:
        self.plugin = plugin
        self.index = index
        self.failure = failure(plugin, where, error)
        self.words = _words(error) + origin(error)
        """Only for admins."""
        self.summary = f"{type(error).__name__} in {where}"
        """It shows no user's data."""
        self.step = "install a fixed version of the plugin"
        if isinstance(error, HistoryChanged):
            self.step = "put the plugin's previous code back. The edit needs a Migration"
        super().__init__(
            f"{self.failure.text}{origin(error)}. The data is intact, so keep it, and {self.step}."
            " See 'A plugin stops' in docs/runbook.md"
        )


def is_third_party(kind: type) -> bool:
    """Whether a plugin, machine or message class is defined outside `protocols/`."""
    return not kind.__module__.startswith(_BUILT_IN)


def failure(plugin: str, where: str, error: BaseException) -> Failure:
    """The response to a call that had no effect. No released client retries its code."""
    cause = f"{type(error).__name__}: {_words(error)}".removesuffix(": ")
    return Failure(Code.MALFORMED, f"plugin {plugin!r} failed in {where}: {cause}", (PLUGIN_FAULT,))


def _words(error: BaseException) -> str:
    text = str(traceback.TracebackException(type(error), error, None))  # Its `__str__` may raise.
    return text.strip()[:TEXT_MAX].encode(errors="replace").decode()


def indeterminate(text: str) -> Failure:
    """As `failure`, for an operation that may have been applied."""
    return Failure(Code.STORE_UNSURE, text + _UNSURE, (PLUGIN_FAULT,))


SKIPPED = indeterminate("the plugin did not run on this node at that operation")


def without_words(fault: Failure) -> Failure:
    """For a caller who is no admin: an exception's text can hold the data of any user."""
    public = PLUGIN_FAULT in fault.detail and _PUBLIC_PART.match(fault.text)
    if not public:
        return fault
    end = _UNSURE if fault.code is Code.STORE_UNSURE else ""
    return msgspec.structs.replace(fault, text=f"{public[0]} (see the node's log){end}")


def origin(error: BaseException) -> str:
    """The line that raised, for the operator."""
    frames = list(traceback.walk_tb(error.__traceback__))
    return f" ({frames[-1][0].f_code.co_filename}:{frames[-1][1]})" if frames else ""
