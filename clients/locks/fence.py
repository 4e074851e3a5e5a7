"""Fencing-token checks, in this process or in the cluster."""

from __future__ import annotations

import threading

from ...protocols.coordination.messages import (
    CheckFence,
    DeleteFence,
    DeleteFences,
    FencePassed,
    FencesDeleted,
)
from ..arguments import WrongType, check_flag, check_integer, check_name
from ..core.records import Call
from ..errors import StaleToken, expect
from ..progress import Progress
from ..runtime.channel import Channel
from ..runtime.pickling import Named
from ..runtime.sync_api import blocking
from .grant import Grant


def _check_token(token: object) -> None:
    if isinstance(token, Grant):
        raise TypeError("a fence checks a token, not a grant: write check(grant.token)")
    if isinstance(token, bool) or not hasattr(token, "__int__"):  # `acquire` returns a bool
        raise WrongType(f"a token must be an integer, not {token!r}; pass lock.token")


class Fence:
    """Protects a resource in this process from stale lock holders. Thread-safe.

    Call `check(grant.token)` before each use. For a shared resource, see `Client.fence`.

    ```python
    fence = coterie.Fence("report")
    fence.check(7)
    fence.check(6)  # raises StaleToken
    ```
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._highest = 0
        self._mutex = threading.Lock()

    def check(self, token: int) -> None:
        """Record `token`. Raises `StaleToken` if a higher one was seen; an equal one passes."""
        _check_token(token)
        with self._mutex:
            if token < self._highest:
                raise StaleToken(
                    f"token {token} is stale at {self.name!r}: {self._highest} was seen; "
                    "the lock has had a newer holder, so acquire it again"
                )
            self._highest = token

    def __repr__(self) -> str:
        return f"Fence({self.name!r}, highest={self._highest})"


class AsyncClusterFence(Named):
    """Protects a shared resource from stale lock holders. From `AsyncClient.fence`.

    ```python
    async with client.lock("report") as grant:
        await client.fence("report").check(grant.token)
        write_report()
    ```
    """

    def __init__(self, channel: Channel, name: str) -> None:
        check_name(name, "fence")
        self.name = name
        self._channel = channel

    async def check(self, token: int) -> None:
        """Record `token`. Raises `StaleToken` if a higher one was seen; an equal one passes."""
        _check_token(token)
        call = Call("coordination", CheckFence(self.name, check_integer("a token", token)))
        expect(await self._channel.request(call), FencePassed)

    async def delete(self, *, prefix: bool = False) -> int:
        """Free this fence's place in the cluster, and return the number of fences deleted.

        Its stale tokens stay stale. With `prefix`, delete every fence whose name begins with this
        one's, which needs the rule `lock:*:write`.

        After 20,000 further deletions, the cluster keeps only the highest token of the deleted
        fences that share a first segment, such as `orders/`. A new fence with that segment refuses
        lower tokens, so take all their tokens from one rising source, such as coterie's locks.
        """
        operation = (DeleteFences if check_flag("prefix", prefix) else DeleteFence)(self.name)
        more = True
        with Progress("fences") as done:
            while more:
                response = await self._channel.request(Call("coordination", operation))
                deleted = expect(response, FencesDeleted)
                done.count += deleted.count
                more = deleted.more
        return done.count


class ClusterFence:
    """Protects a shared resource from stale lock holders. From `Client.fence`.

    ```python
    with client.lock("report") as grant:
        client.fence("report").check(grant.token)
        write_report()
    ```
    """

    def __init__(self, impl: AsyncClusterFence) -> None:
        self.name = impl.name
        self._impl = impl

    check = blocking(AsyncClusterFence.check)
    delete = blocking(AsyncClusterFence.delete)
