"""Saves a running plugin's state as the next base of its journal, and hashes it for comparisons."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from hashlib import blake2b

from .. import features
from ..replica.commands import EncodedResult
from ..replica.replica import Replica
from ..replica.snapshot import cut
from .faults import PluginError
from .instance import Instance
from .journal import KEYS, RESPONSES, STATE, Base, BaseInfo
from .round_trip import encode


class Saver:
    """It lives as long as its instance runs. `fault` says why the last `snapshot` failed."""

    def __init__(
        self,
        name: str,
        instance: Instance,
        replica: Replica,
        on_saved: Callable[[Base], None],
        on_failed: Callable[[BaseException], None],
    ) -> None:
        self._name, self._instance, self._replica = name, instance, replica
        self._on_saved, self._on_failed = on_saved, on_failed
        self.fault: PluginError | None = None
        self.is_closed = False
        self._saving: Iterator[bytes] | None = None
        self._unconfirmed: Base | None = None

    def is_confirmed(self, index: int) -> bool:
        """False while the next checksums may still show that edited code is wrong up to here."""
        return not self.is_closed and not self._instance.history.has_unchecked_edit(index)

    def save(self) -> None:
        """Begin to make a new base in steps."""
        if self._saving is None:
            self._saving = self.capture()[1]

    def step(self, is_needed: bool) -> bool:
        """Do a part of a save, or begin one if it is needed. False at the end."""
        if self._saving is not None:
            with suppress(PluginError):  # It is reported.
                if next(self._saving, None) is not None:
                    return True
            self._saving = None
        elif is_needed and self._unconfirmed is None and self.fault is None:
            self.save()
        return self._saving is not None

    def capture(self) -> tuple[Base, Iterator[bytes]]:
        """The base is complete, and replaces the journal's, once the chunks are exhausted.
        They may raise `PluginError`."""
        instance, replica = self._instance, self._replica
        base = Base(info_of(replica, instance.version, instance.history.logged_code))
        chunks = self.chunks()
        rest = keys_and_responses(replica, self._name, instance.machine is not None)

        def fill() -> Iterator[bytes]:
            for chunk in chunks:
                base.add(STATE, chunk)
                yield chunk
            for kind, data in rest:
                base.add(kind, data)
            replica.needs_snapshot |= self.fault is not None
            self._unconfirmed, self.fault = base, None
            self.confirm()

        return base, fill()

    def confirm(self) -> None:
        base = self._unconfirmed
        if base is not None and self.is_confirmed(base.info.index):
            self._unconfirmed = None
            self._on_saved(base)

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
                raise PluginError(self._name, "snapshot", RuntimeError("the plugin has stopped"))
            if chunk is None:
                return
            yield chunk

    def _fail(self, error: BaseException) -> PluginError:
        fault = self.fault = PluginError(self._name, "snapshot", error)
        if not self.is_closed:
            self._on_failed(error)
        return fault

    def hash_parts(self, digests: dict[str, bytes]) -> Iterable[bytes]:
        """The state, and the results since the last comparison, which depend on the code."""
        replica, instance = self._replica, self._instance
        if instance.machine is None:
            return ()
        index, history = replica.applied, instance.history
        results, history.results = history.results, 0
        if not replica.moment.supports(features.PLUGIN_JOURNALS):
            return ()
        # A large state is hashed once in about as many operations as it has rows.
        interval = 1 << instance.size().bit_length()
        is_due = replica.number // interval != replica.digest_at // interval
        chunks, digest = self.chunks() if is_due else (), blake2b(digest_size=16)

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


def info_of(replica: Replica, version: int, logged_code: bytes) -> BaseInfo:
    return BaseInfo(replica.applied, version, logged_code, True, replica.number)


def keys_and_responses(
    replica: Replica, name: str, has_state: bool
) -> Iterator[tuple[bytes, bytes]]:
    """Capture the parts of a base that the replica keeps for the plugin."""
    keys = replica.keyed.snapshot([name] if name in replica.keyed.tables else [])
    windows = replica.windows if has_state else {}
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
