"""An invalid body costs no more than the largest valid one."""

import json
import tracemalloc

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.nodes.gateway.http import json_text, paths
from coterie.nodes.gateway.http.errors import HttpError
from coterie.nodes.gateway.http.routing import BATCH_BYTES_MAX, Request
from coterie.nodes.gateway.routes.cache_batches import KeysBody, SetBody
from coterie.nodes.gateway.routes.queue_batches import PutBody, SettleBody
from coterie.nodes.gateway.routes.queues import NackBody


def filled(start, item, end):
    return start + item * (BATCH_BYTES_MAX // len(item) - 20) + end


def decode(body, kind):
    return Request("POST", paths.Target("api", ""), {}, body).json(kind, mend=True)


INVALID = {
    "nested": (SettleBody, b'{"x":[', b"[" * 200 + b"]" * 200 + b",", b"1]}"),
    "nested after a broken character": (NackBody, b'{"reason":"\xff","x":[', b"[[]],", b"1]}"),
    "many rows": (PutBody, b'{"messages":[', b"{},", b"{}]}"),
    "many entries": (SetBody, b'{"entries":[', b'{"key":"ab"},', b"1]}"),
    "many keys": (KeysBody, b'{"keys":[', b'"ab",', b'"a"]}'),
    "many strings with commas": (KeysBody, b'{"keys":[', b'",,",', b'"a"]}'),
    "a long field name": (PutBody, b'{"', b"x", b'":1}'),
    "a cut reason": (NackBody, b'{"token":1,"reason":"', b"\\\\", b""),
    "halves of pairs": (NackBody, b'{"token":1,"reason":"', b"\\ud83d", b""),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", INVALID)
def test_an_invalid_body_takes_little_memory_and_gets_a_short_error(case):
    kind, *parts = INVALID[case]
    body = filled(*parts)
    tracemalloc.start()
    try:
        with pytest.raises(HttpError) as refused:
            decode(body, kind)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert refused.value.status == 400 and len(refused.value.body["message"]) < 1_000
    assert peak < 20 << 20


def test_the_largest_batches_are_accepted():
    headers = {str(number): '\\",' for number in range(64)}
    row = {"body": "", "body_base64": None, "headers": headers, "delay": 1, "ttl": 2, "priority": 1}
    rows = [row | {"group": "g", "dedup_id": "d"}] * 1_000
    assert len(decode(json.dumps({"messages": rows}).encode(), PutBody).messages) == 1_000
    text = '",\\,' * 300_000
    body = json.dumps({"messages": [{"body": text}]}).encode()
    assert decode(body, PutBody).messages[0].body == text


@pytest.mark.slow
@given(st.lists(st.sampled_from(["\\", "ud83d", "\ud83d", "\ude00", "é", '"', "\0"])).map("".join))
def test_only_halves_of_pairs_are_replaced(text):
    body = json.dumps(text).encode()
    expected = json.loads(body).encode(errors="replace").decode()
    assert json_text.decode(body, str, mend=True) == expected


def test_items_are_counted_at_the_top_level():
    assert not json_text.has_more_items(b'[[1,2,3,4],"a,b,c",null]', 3)
    assert json_text.has_more_items(b"[1,2,3,4,not read", 3)
    with pytest.raises(msgspec.DecodeError):
        json_text.has_more_items(b"[1,,,,", 3)
