"""Captures a running plugin's state for a snapshot or a resync, and hashes it for comparisons."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from hashlib import blake2b
from itertools import chain

from ..migration import rules
from ..replica.commands import EncodedResult, Window
from ..replica.idempotency import KeyedResults
from ..replica.replica import Replica
from ..replica.snapshot import cut
from .faults import SNAPSHOT, PluginError
from .instance import Instance
from .journal import KEYS, RESPONSES, STATE, BaseInfo, pieces_of
from .round_trip import encode


class Saver:
    """It lives as long as its instance runs. `fault` says why the last `snapshot` failed."""

    def __init__(
        self,
        name: str,
        instance: Instance,
        replica: Replica,
        on_failed: Callable[[BaseException], None],
    ) -> None:
        self.fault: PluginError | None = None
        self.is_closed = False
        self._name = name
        self._instance = instance
        self._replica = replica
        self._on_failed = on_failed
        self._trial: Iterator[bytes] | None = None

    def is_confirmed(self, index: int) -> bool:
        """False while the next checksums may still show that edited code is wrong up to here."""
        return not self.is_closed and not self._instance.history.has_unchecked_edit(index)

    def try_again(self) -> None:
        """Begin a save that only shows whether the `fault` has passed."""
        if self._trial is None:
            self._trial = self.save()

    def step(self) -> bool:
        """Do a part of that save. False at the end."""
        if self._trial is None:
            return False
        with suppress(PluginError):  # It is reported.
            if next(self._trial, None) is not None:
                return True
        self._trial = None
        return False

    def save(self) -> Iterator[bytes]:
        """As `chunks`. Once they are exhausted, the plugin counts as saved."""
        chunks = self.chunks()

        def until_saved() -> Iterator[bytes]:
            yield from chunks
            self._replica.needs_snapshot |= self.fault is not None
            self.fault = None

        return until_saved()

    def pieces(self) -> Iterator[bytes]:
        """Capture a base now, and encode it lazily. The iterator may raise `PluginError`."""
        instance = self._instance
        replica = self._replica
        logged_code = instance.history.logged_code
        info = BaseInfo(replica.applied, instance.version, logged_code, True, replica.number)
        state = ((STATE, chunk) for chunk in self.save())
        windows = replica.windows if instance.machine is not None else {}
        return pieces_of(info, chain(state, keys_and_responses(self._name, replica.keyed, windows)))

    def chunks(self) -> Iterator[bytes]:
        """Capture the machine's state now. Only the iterator raises, and only `PluginError`."""
        try:
            captured = self._instance.chunks()
        except BaseException as error:
            return _raising(self._fail(error))
        return self._guarded(captured)

    def _guarded(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        while True:
            try:
                chunk = next(chunks, None)
            except BaseException as error:
                raise self._fail(error) from None
            if self.is_closed:
                # A shallow copy may share what the failed call has changed.
                raise PluginError(self._name, SNAPSHOT, RuntimeError("the plugin has stopped"))
            if chunk is None:
                return
            yield chunk

    def _fail(self, error: BaseException) -> PluginError:
        fault = self.fault = PluginError(self._name, SNAPSHOT, error)
        if not self.is_closed:
            self._on_failed(error)
        return fault

    def hash_parts(self, digests: dict[str, bytes]) -> Iterable[bytes]:
        """The state, and the results since the last comparison, which depend on the code."""
        replica = self._replica
        instance = self._instance
        if instance.machine is None:
            return ()
        index = replica.applied
        history = instance.history
        results = history.results
        history.results = 0
        if not replica.moment.supports(rules.PLUGIN_JOURNALS):
            return ()
        # A large state is hashed once in about as many operations as it has rows.
        interval = 1 << instance.size().bit_length()
        is_due = replica.number // interval != replica.digest_at // interval
        chunks = self.chunks() if is_due else ()
        digest = blake2b(digest_size=16)

        def steps() -> Iterator[bytes]:
            with suppress(PluginError):
                for chunk in chunks:
                    digest.update(chunk)
                    yield b""
                if is_due and self.is_confirmed(index):
                    digests[f"{self._name} state"] = digest.digest()
            if results is not None:
                digests[f"{self._name} results {history.fingerprint.hex()}"] = encode(results)

        return steps()


def _raising(fault: PluginError) -> Iterator[bytes]:
    """Raise `fault` at the first step."""
    yield from ()
    raise fault


def keys_and_responses(
    name: str, keyed: KeyedResults, windows: Mapping[int, Window]
) -> Iterator[tuple[bytes, bytes]]:
    """Capture the parts of a base that the replica keeps for the plugin."""
    keys = keyed.snapshot([name] if name in keyed.tables else [])
    copies = [(key, window.responses.copy()) for key, window in windows.items()]

    def parts() -> Iterator[tuple[bytes, bytes]]:
        yield from ((KEYS, chunk) for chunk in keys)
        rows = [
            (key, sequence, one.data)
            for key, responses in copies
            for sequence, one in responses.items()
            if type(one) is EncodedResult and one.plugin == name
        ]
        yield from ((RESPONSES, encode(some)) for some in cut(rows))

    return parts()
