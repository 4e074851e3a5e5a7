"""A write reports the heads that it found to its own caller."""

import contextvars
from types import SimpleNamespace

import pytest

from coterie.clients.cache.cache import AsyncCache
from coterie.clients.cache.heads import with_heads
from coterie.protocols.mesi import messages as mesi


class Response:
    def __await__(self):
        return (yield)


def test_a_write_that_resumes_in_another_callers_context_leaves_that_callers_heads_alone():
    channel = SimpleNamespace(request=lambda *_: Response())
    cache = SimpleNamespace(
        _write_call=lambda _: SimpleNamespace(), _wanted=None, _near=None, _channel=channel
    )
    write = AsyncCache._write(cache, mesi.Set("c", "key", b""), mesi.Written)
    _, own = with_heads(write.send, None)
    others_context, others = with_heads(contextvars.copy_context)
    with pytest.raises(StopIteration):
        others_context.run(write.send, mesi.Written(True, 1, head=b"head"))
    assert (own, others) == ({"key": b"head"}, {})
