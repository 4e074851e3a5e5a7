"""What a message type declares about itself, for the code that all protocols share.

Declarations are kept beside the types, so they take no name from a message's fields or methods.
A subclass inherits none.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

from .plugin import Cancel, Message, Operation, Query

__all__ = ["ADMIN", "ANY_USER", "Returns", "declare", "reads", "writes"]

M = TypeVar("M", bound=Message)
R_co = TypeVar("R_co", bound=Message, covariant=True)

READ, WRITE = "read", "write"

Names: TypeAlias = Callable[[Any], Sequence[str] | None]


class Permission(NamedTuple):
    """Needs a rule of `kind` and `mode` for each of `names(request)`, or for the pattern `*` if
    that is None. The kind None stands for that of the message's plugin."""

    kind: str | None
    mode: str
    names: Names
    field: str = ""
    """The field that `names` reads, which `declare` checks."""
    writes_if: Callable[[Any], bool] | None = None
    """Tells which requests need a write rule, whatever `mode` is."""


ADMIN = Permission("", WRITE, lambda _: None)
"""Needs the admin role, and is written to the audit log."""

ANY_USER = Permission("", READ, lambda _: ())
"""Needs no rule. A listing leaves out the names that `Request.readable` refuses."""

CURRENT_USER = Permission("", READ, lambda _: ())
"""As `ANY_USER`, but refused by a node that could have missed the user's removal."""


def reads(names: str | Names) -> Permission:
    """Needs a read rule for the name or names in this field, or from this function.

    If the function returns an empty list, every user may send the request. If it returns None, the
    user needs a rule for the pattern `*`. If a notification declares a permission, a node sends it
    only while the receiver has a matching rule.
    """
    if isinstance(names, str):
        return Permission(None, READ, attrgetter(names), names)
    return Permission(None, READ, names)


def writes(names: str | Names) -> Permission:
    """Needs a write rule for the name or names in this field, or from this function."""
    return reads(names)._replace(mode=WRITE)


# One table per trait, by message type. A hot path tests a whole frame with `isdisjoint`.
PERMISSIONS: dict[type[Any], Permission] = {Cancel: ANY_USER}
KEYS: dict[type[Any], Callable[[Any], str]] = {}
READY: dict[type[Any], Callable[[Any], Query]] = {}
UNDO: dict[type[Any], Callable[[Any, Any], Operation]] = {}
ITEMS: dict[type[Any], Callable[[Any], int]] = {}
VALUE_BYTES: dict[type[Any], Callable[[Any], int]] = {}
URGENT: dict[type[Any], Callable[[Any], object] | bool] = {}
RENEWALS: dict[type[Any], Callable[[Any], object] | bool] = {}
BACKGROUND: dict[type[Any], bool] = {}
LABELS: dict[type[Any], str] = {}
WITH_ITEMS: set[type[Any]] = set()  # A set is tested faster than the keys of a dict.
WITH_VALUES: set[type[Any]] = set()
PREVALIDATED: set[type[Any]] = set()
OVERWRITES: dict[type[Any], Callable[[Any], tuple[str, str]]] = {}
REMOVALS: dict[type[Any], bool] = {}
ADDS_STATE: dict[type[Any], bool] = {Cancel: False}
UNANSWERED: set[type[Any]] = set()


def unanswered(kind: type[M]) -> type[M]:
    """Declare that a built-in query gets no response, so a node may join consecutive ones."""
    UNANSWERED.add(kind)
    return kind


class Returning(Protocol[R_co]):
    """For type checkers: any message, and the result of a call with it."""

    def __result__(self) -> R_co: ...


if TYPE_CHECKING:  # At run time, a second struct base would reset the options of the first.

    class Returns(Message, Generic[R_co], frozen=True):
        def __result__(self) -> R_co: ...
else:

    class Returns(Generic[R_co]):
        """A second base class that names a request's result: `class Add(Operation, Returns[Sum])`.

        It is not an argument of `declare`, because type checkers cannot follow a class decorator.
        """

        __slots__ = ()


def declare(
    *,
    permission: Permission | None = None,
    adds_state: bool | None = None,
    key: str | Callable[[Any], str] | None = None,
    ready: Callable[[Any], Query] | None = None,
    undo: Callable[[Any, Any], Operation] | None = None,
    items: Callable[[Any], int] | None = None,
    value_bytes: Callable[[Any], int] | None = None,
    urgent: Callable[[Any], object] | bool = False,
    renewal: Callable[[Any], object] | bool = False,
    background: bool = False,
    label: str = "",
    prevalidated: bool = False,
    overwrites: Callable[[Any], tuple[str, str]] | None = None,
    removal: bool = False,
) -> Callable[[type[M]], type[M]]:
    """Declare a message's traits. Each function gets the message, and must be quick.

    - `permission`: `reads(…)`, `writes(…)`, `ADMIN` or `ANY_USER`.
    - `adds_state`: whether an operation or `Internal` message can make the state larger. If so, it
      is refused while a node is short of memory. One that does not say is refused too, unless it
      comes from `next_internal`.
    - `key`: the field or function that gives the text which selects the partition.
    - `ready`: for an operation that can fail with WOULD_BLOCK, a query that fails likewise. That
      query needs the field `linger_us`.
    - `undo`: gets an operation and its result, and returns the reverse operation, which the client
      sends if the caller was cancelled. For a plugin in group 0, nothing is undone after the
      client's `close`.
    - `items`: how many items a request holds. In flow control, four items count as one request.
    - `value_bytes`: on a `Result` that can be large, its size, so that a node sends small ones
      first.
    - `urgent`: a delay could end a lease, so the request overtakes others under load.
    - `renewal`: the request only keeps something alive, and no caller waits for it. So an idle node
      may gather several before it handles them.
    - `background`: the dashboard does not count this response as throughput.
    - `label`: replaces the class's name in HTTP paths and responses, metrics, audit lines and
      errors. Use it to keep the old name when you rename the class.
    - `prevalidated`: the client skips its check of the fields' types, so your code must check them.
      A node silently drops a request with a wrong type, and the calls batched with it.
    - `overwrites`: in a partitioned plugin, the (name, key) that an operation sets, where the key
      "" means all keys. If the caller is cancelled or gets `Indeterminate`, the operation is not
      resent, and is never applied after that client's later operations that declare the same key.
      It cannot be combined with `undo`, whose reverse operation could replace those later writes.
    - `removal`: an operation with `overwrites` deletes, so once it has been sent, it is resent
      even if its caller gives up.
    """
    traits: list[tuple[dict[type[Any], Any], object]] = [
        (PERMISSIONS, permission),
        (KEYS, attrgetter(key) if isinstance(key, str) else key),
        (READY, ready),
        (UNDO, undo),
        (ITEMS, items),
        (VALUE_BYTES, value_bytes),
        (URGENT, urgent),
        (RENEWALS, renewal),
        (BACKGROUND, background),
        (LABELS, label),
        (OVERWRITES, overwrites),
        (REMOVALS, removal),
    ]
    if not isinstance(permission, Permission | None):
        raise TypeError("permission must be reads(...), writes(...), ADMIN or ANY_USER")
    if not isinstance(adds_state, bool | None):
        raise TypeError("adds_state must be True or False")
    if not all(size is None or callable(size) for size in (items, value_bytes)):
        raise TypeError("items and value_bytes must be functions of the message")

    def record(kind: type[M]) -> type[M]:
        for field in (key, permission and permission.field):
            if field and isinstance(field, str) and not hasattr(kind, field):
                raise TypeError(f"{kind.__name__} has no field {field!r}")
        if (overwrites or kind in OVERWRITES) and (undo or kind in UNDO):
            raise TypeError(
                f"{kind.__name__} declares both overwrites and undo, but a late undo could replace"
                " a later write; remove one of them"
            )
        for table, value in traits:
            if value:
                table[kind] = value
        if adds_state is not None:
            ADDS_STATE[kind] = adds_state
        marks = (PREVALIDATED, prevalidated), (WITH_ITEMS, items), (WITH_VALUES, value_bytes)
        for kinds, is_declared in marks:
            if is_declared:
                kinds.add(kind)
        return kind

    return record


def key_of(request: object) -> str | None:
    """The text that selects a request's partition, if its type declares one."""
    key = KEYS.get(type(request))
    return None if key is None else key(request)


def may_add_state(kind: type) -> bool:
    return ADDS_STATE.get(kind, issubclass(kind, Operation))


def label_of(kind: type) -> str:
    return LABELS.get(kind, kind.__name__)
