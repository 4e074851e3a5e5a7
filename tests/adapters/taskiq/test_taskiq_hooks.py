"""A taskiq worker refuses to start if taskiq no longer does what the adapter relies on."""

import asyncio

import pytest
from taskiq import AsyncTaskiqDecoratedTask
from taskiq.kicker import AsyncKicker
from taskiq.receiver import Receiver

from coterie.clients.contrib._shared.hooks import MissingHook
from coterie.clients.contrib.taskiq import CoterieBroker, hooks
from coterie.clients.contrib.taskiq.tasks import DELAY_IS_GIVEN

from support.renames import rename_in_file

URL = "coterie://127.0.0.1:1"


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("taskiq.receiver.receiver", "original_func"),
        ("taskiq.receiver.receiver", "reversed"),
        ("taskiq.abc.broker", "decorator_class"),
        ("taskiq.decor", "kicker"),
    ],
)
def test_a_renamed_hook_stops_the_worker(monkeypatch, module, name):
    async def work():
        await asyncio.wait_for(Receiver(CoterieBroker(URL)).listen(asyncio.Event()), 5)

    hooks.check()
    rename_in_file(monkeypatch, module, name)
    with pytest.raises((MissingHook, ExceptionGroup)) as raised:
        asyncio.run(work())
    [error] = getattr(raised.value, "exceptions", [raised.value])
    assert isinstance(error, MissingHook) and name in str(error)


def test_a_kicker_keeps_what_taskiq_gives_it(monkeypatch):
    own = AsyncKicker("work", broker := CoterieBroker(URL), {"delay": 1})
    own.new_option = 7
    monkeypatch.setattr(AsyncTaskiqDecoratedTask, "kicker", lambda _: own)
    kicker = broker.register_task(lambda: None, "work").kicker().with_labels(delay=2)
    assert (kicker.new_option, kicker.labels[DELAY_IS_GIVEN]) == (7, True)
