"""A call of several requests promises that it had no effect only until its first change."""

import asyncio

import pytest

import coterie
from coterie.clients.runtime.driver import Driver
from coterie.protocols.coordination.messages import FencesDeleted
from coterie.protocols.queue.messages import Counted

MANY_IDS = [str(number) for number in range(1, 2_000)]
CALLS = {
    "purge": (lambda c: c.queue("q").purge(), Counted),
    "cancel": (lambda c: c.queue("q").cancel(MANY_IDS), Counted),
    "reschedule": (lambda c: c.queue("q").reschedule(MANY_IDS, delay=1), Counted),
    "redrive all": (lambda c: c.queue("q")._redrive_oldest(left=len(MANY_IDS)), Counted),
    "redrive ids": (lambda c: c.queue("q").redrive(MANY_IDS), Counted),
    "discard ids": (lambda c: c.queue("q").discard(MANY_IDS), Counted),
    "discard cause": (lambda c: c.queue("q").discard(cause="KeyError"), Counted),
    "delete fences": (lambda c: c.fence("orders/").delete(prefix=True), FencesDeleted),
}


@pytest.mark.parametrize("refusal", [coterie.Unavailable, coterie.Busy])
@pytest.mark.parametrize("changed", [0, 7])
@pytest.mark.parametrize(("call", "result"), CALLS.values(), ids=CALLS)
def test_a_refused_second_request_is_indeterminate_after_a_change(
    monkeypatch, call, result, changed, refusal
):
    responses = [result(count=changed, more=True), refusal("refused")]

    async def request(driver, call, cancel=False):
        return responses.pop(0)

    monkeypatch.setattr(Driver, "request", request)
    with pytest.raises(coterie.Indeterminate if changed else refusal, match="refused") as raised:
        asyncio.run(call(coterie.AsyncClient("127.0.0.1:1")))
    assert ("at least 7" in str(raised.value)) == bool(changed)
