"""Wire messages of the lock plugin. Positions in `MESSAGES` are wire codes: append only.

A grant is identified by the operation number of its Acquire. Its fencing token is the number of the
command that began the lock's current epoch (see `table.py`).

*Owners* are the nodes of the wait-for graph: a transaction, or nested `with` blocks. An owner's id
is the number of its `BeginTransaction` or of its outermost Acquire. That Acquire has `owner` 0, and
nested requests name it. A grant that nothing names is its own owner.

A deadlock's *victim* is the highest waiting owner, and its wait fails with DEADLOCK.
`Failure.detail` holds the cycle as three strings per edge: waiting owner, holding owner, lock name.
A victim that is a transaction also loses all its locks, as every victim does before cluster version
6. Its other waits and later requests then fail too, until the client sends `Abort` or `Commit`.

A wait's *enclosing* owners are the other owners that its code is nested in, such as a block around
a transaction. They wait with it, so a cycle can pass through their locks. They lose none of them.

A client can wait for a lock in another client's session, as the HTTP gateway does. If it crashes,
nobody learns of the grant. So that grant is *unconfirmed*: it ends with the sessions of its
requesters, unless one of them repeats the request. Use the token only after that repeat.
"""

from __future__ import annotations

from ..plugin import Failure, Internal, Message, Notification, Operation, Query, Result
from ..traits import ADMIN, ANY_USER, declare, reads, writes
from ..versions import since

CLAIMS_PER_OWNER_MAX = 1_000
"""Grants and waits of one owner. A single command must be able to release them all."""

REQUEST_ID_BYTES = 16

ENCLOSING_MAX = 8
"""Enclosing owners of one wait. Each costs a search for a cycle."""

TIMEOUT_MAX_US = 10 * 365 * 86_400_000_000


@since(11, "enclosing")
@since(10, "request_id")
@declare(permission=writes("name"), prevalidated=True, adds_state=True)
class Acquire(Operation, frozen=True, tag=0):
    """Request a lock. Returns `Granted` or `Queued` (WOULD_BLOCK if `wait` is false).

    - `owner`: NOT_HELD if the session has no such owner; DEADLOCK if it is or becomes a victim. A
      transaction that already holds the lock gets `Converted` or an upgrade; one that already waits
      for it gets NO_ROOM.
    - `lock_delay_us`: how long the lock stays unavailable if the session expires holding it.
    - `once`: a request and its repeats share one reference-counted claim, which the last `Cancel`
      or `Withdraw` removes. Ignored with `owner`.
    - `request_id`: up to 16 bytes that a repeat has in common with its request.
    - `enclosing`: up to 8 other owners that wait with it. Those that the session lacks are ignored.
    """

    name: str
    shared: bool = False
    wait: bool = True
    owner: int = 0
    lock_delay_us: int = 0
    once: bool = False
    request_id: bytes = b""
    enclosing: tuple[int, ...] = ()


class Granted(Result, frozen=True, tag=1):
    """`grant`: the operation number that names the grant; `token` fences the resource."""

    grant: int
    token: int


class Queued(Result, frozen=True, tag=2):
    """The request waits under this number. `GrantNotification` or `KeepAliveResponse` reports the
    outcome."""

    wait: int


@declare(permission=writes("name"), prevalidated=True, adds_state=False)
class Release(Operation, frozen=True, tag=3):
    """Release a grant of this session, or fail with NOT_HELD. A wait's number withdraws the wait.
    `grant` 0 means the oldest grant made with `once`. A non-zero `token` must match."""

    name: str
    grant: int
    token: int = 0


class Released(Result, frozen=True, tag=4):
    pass


class GrantNotification(Notification, frozen=True, tag=5):
    """Notifies a client that its wait or upgrade was granted."""

    session: int
    wait: int
    token: int


@declare(permission=reads("name"))
class Inspect(Query, frozen=True, tag=6):
    """Read the state of one lock."""

    name: str


@declare(permission=ANY_USER)
class ListLocks(Query, frozen=True, tag=7):
    """The locks whose name begins with `prefix`, in order of name, after `after`; at most 1,000."""

    prefix: str = ""
    after: str = ""


class LockState(Message, frozen=True):
    """`holders` and `waiters`: (client name, session, operation number, shared)."""

    name: str
    shared: bool
    token: int
    holders: tuple[tuple[str, int, int, bool], ...]
    waiters: tuple[tuple[str, int, int, bool], ...]
    omitted: int = 0
    """Holders and waiters beyond the first 1,000 of each."""
    upgrades: tuple[int, ...] = ()
    """The grants among the holders that wait to be upgraded."""


class LockStates(Result, frozen=True, tag=8):
    """Response to Inspect and ListLocks. If `more`, continue after the last name. It reflects every
    change up to `revision`, so a `Watch` can start there."""

    locks: tuple[LockState, ...]
    more: bool = False
    revision: int = 0


@declare(permission=ANY_USER)
class Graph(Query, frozen=True, tag=9):
    """The wait-for graph."""


class GraphEdges(Result, frozen=True, tag=10):
    """(waiting owner, holding owner, lock name), at most 10,000. `owners`: (owner, name of its
    client, session, whether it is a transaction) of those in the edges, in order."""

    edges: tuple[tuple[int, int, str], ...]
    owners: tuple[tuple[int, str, int, bool], ...] = ()


@declare(label="OpenLock")
class ResumeGranting(Internal, frozen=True, tag=11):
    """Resume granting a lock that was deferred until `deadline_us`, by a lock delay or by the limit
    of 1,000 grants per command."""

    name: str
    deadline_us: int


@declare(permission=ANY_USER, adds_state=True)
class BeginTransaction(Operation, frozen=True, tag=12):
    """Begin a transaction; returns `Begun`. A retried victim passes its old id as `first` to keep
    its age. If that id is still in use, it gets a new one."""

    first: int = 0


class Begun(Result, frozen=True, tag=13):
    """`transaction` is the id to pass as `owner` in the transaction's requests."""

    transaction: int


@since(11, "enclosing")
@declare(permission=writes("names"), adds_state=True)
class AcquireAll(Operation, frozen=True, tag=14):
    """Request 1 to 1,000 distinct locks atomically. The fields are as in Acquire.

    Returns `GrantedAll`, or `Queued` followed by `GrantAllNotification`. It waits in every lock's
    queue. MALFORMED if the owner already has one of the locks. If the operation number is n, the
    grant of `names[i]` is n + i, and the owner defaults to n.
    """

    names: tuple[str, ...]
    shared: bool = False
    wait: bool = True
    owner: int = 0
    lock_delay_us: int = 0
    enclosing: tuple[int, ...] = ()


class GrantedAll(Result, frozen=True, tag=15):
    """`grant` is the first grant; `tokens[i]` is that of `names[i]`."""

    grant: int
    tokens: tuple[int, ...]


class GrantAllNotification(Notification, frozen=True, tag=16):
    """Notifies a client that its AcquireAll was granted. `KeepAliveResponse.tokens` reports it
    too."""

    session: int
    wait: int
    tokens: tuple[int, ...]


@declare(permission=ANY_USER, adds_state=False)
class Commit(Operation, frozen=True, tag=17):
    """End a transaction and drop its locks and waits; returns `Ended`. NOT_HELD if the session has
    no such transaction. A victim is ended too, but gets DEADLOCK."""

    transaction: int


@declare(permission=ANY_USER, adds_state=False)
class Abort(Operation, frozen=True, tag=18):
    """End an owner and drop its locks and waits; always returns `Ended`. For a victim, this
    acknowledges the deadlock."""

    owner: int


class Ended(Result, frozen=True, tag=19):
    """`taken` names a lock that was force-released during the transaction."""

    taken: str = ""


@since(11, "enclosing")
@declare(permission=writes("name"), adds_state=False)
class Upgrade(Operation, frozen=True, tag=20):
    """Make a shared grant exclusive, ahead of all waiters.

    Returns `Converted`, or `Queued` followed by `GrantNotification` with this operation's number.
    Meanwhile the grant stays shared and no new shared grants are made. One of two concurrent
    upgrades gets DEADLOCK. Also fails with NOT_HELD, or WOULD_BLOCK if `wait` is false. `Cancel`
    and `Withdraw` restore the shared grant and its token. `enclosing` is as in Acquire.
    """

    name: str
    grant: int
    wait: bool = True
    enclosing: tuple[int, ...] = ()


@declare(permission=writes("name"), adds_state=False)
class Downgrade(Operation, frozen=True, tag=21):
    """Make an exclusive grant shared and admit shared waiters. Returns `Converted` with the same
    token, or NOT_HELD."""

    name: str
    grant: int


class Converted(Result, frozen=True, tag=22):
    """The current state of an existing grant. `upgrade` is this operation's number if it made the
    grant exclusive."""

    grant: int
    token: int
    shared: bool
    upgrade: int = 0


class AbortNotification(Notification, frozen=True, tag=23):
    """Notifies a victim's client that these `waits` of `owner` failed."""

    session: int
    owner: int
    waits: tuple[int, ...]
    failure: Failure


@declare(permission=ANY_USER, adds_state=False)
class Withdraw(Operation, frozen=True, tag=24):
    """Undo an acquire or upgrade by operation number, as `Cancel` does by sequence number. Returns
    `Released`, or DEADLOCK if the wait had failed (like `Cancelled.failure`)."""

    wait: int


@since(10, "token")
@declare(permission=ADMIN, adds_state=False)
class ForceRelease(Operation, frozen=True, tag=25):
    """Revoke a lock from up to 1,000 holders; repeat for more. Returns `ForceReleased`. The holders
    get `RevokeNotification`, and waiters are granted. With a `token`, it revokes nothing unless the
    holders have that one."""

    name: str
    token: int = 0


class ForceReleased(Result, frozen=True, tag=26):
    """(client name, session, grant) of each revoked holder."""

    holders: tuple[tuple[str, int, int], ...]


class RevokeNotification(Notification, frozen=True, tag=27):
    """Notifies a client that `ForceRelease` revoked its grant."""

    session: int
    grant: int
    name: str


@declare(permission=ANY_USER)
class Watch(Query, frozen=True, tag=28):
    """Read up to 1,000 events after revision `after` for locks starting with `prefix`. If there are
    none, long-poll for `linger_us` (at most 2 s)."""

    prefix: str
    after: int
    linger_us: int = 0


class LockEvents(Result, frozen=True, tag=29):
    """Events in order, as (kind, lock name, client name, session, operation number, token).

    Kinds: granted, released, waiting, withdrawn, upgraded, downgraded, aborted (deadlock victim),
    expired (with its session or timeout), forced. The client name is "" once its session has ended.

    Continue watching from `revision`. If `complete` is false, events were missed (1,000 are kept,
    in memory): list the locks again and watch from that list's revision.
    """

    events: tuple[tuple[str, str, str, int, int, int], ...]
    revision: int
    complete: bool


class SetDetection(Internal, frozen=True, tag=30):
    """Set the deadlock detection mode to the leader's: 0 both, 1 on enqueue, 2 by sweep."""

    mode: int


class BreakDeadlock(Internal, frozen=True, tag=31):
    """Break a cycle found by the leader's sweep, unless an edge has gone since.

    Each edge is (lock name, waiting claim, blocking claim). The blocker's owner owns the next
    edge's wait.
    """

    edges: tuple[tuple[str, int, int], ...]


@since(11)
@declare(permission=writes("name"), adds_state=False)
class SetLockTimeout(Operation, frozen=True, tag=32):
    """Make the exclusive grant with this token end `timeout_us` from now, and not with its session.

    Returns `LockTimeoutSet` or NOT_HELD. Only its own session can give a grant its first timeout.
    From then on any session can change it, because the holder may have lost its own. A downgrade
    removes the timeout.
    """

    name: str
    token: int
    timeout_us: int


class LockTimeoutSet(Result, frozen=True, tag=33):
    pass


@since(11)
@declare(permission=writes("name"), adds_state=False)
class ReleaseTimed(Operation, frozen=True, tag=34):
    """Release a grant that `SetLockTimeout` would accept. Returns `Released` or NOT_HELD."""

    name: str
    token: int


@since(11)
class ExpireLock(Internal, frozen=True, tag=35):
    """End the grant whose timeout passed at `deadline_us`, unless that has changed since."""

    name: str
    deadline_us: int


MESSAGES: tuple[type[Message], ...] = (
    Acquire, Granted, Queued, Release, Released, GrantNotification, Inspect, ListLocks, LockStates,
    Graph, GraphEdges, ResumeGranting, BeginTransaction, Begun, AcquireAll, GrantedAll,
    GrantAllNotification, Commit, Abort, Ended, Upgrade, Downgrade, Converted, AbortNotification,
    Withdraw, ForceRelease, ForceReleased, RevokeNotification, Watch, LockEvents, SetDetection,
    BreakDeadlock, SetLockTimeout, LockTimeoutSet, ReleaseTimed, ExpireLock,
)  # fmt: skip
