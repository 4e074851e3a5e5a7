"""A Dramatiq worker refuses to start without a signal that the broker follows."""

import dramatiq
import pytest

from coterie.clients.contrib._shared.hooks import MissingHook
from coterie.clients.contrib.dramatiq import CoterieBroker, hooks

from support.renames import rename_in_file

SIGNALS = ["worker_boot", "worker_shutdown", "consumer_thread_boot", "worker_thread_boot"]


@pytest.mark.parametrize("name", [*SIGNALS, "skip_message", "ack", "nack", "consumers"])
def test_a_renamed_hook_stops_the_worker(monkeypatch, request, name):
    hooks.check()
    hooks.check.cache_clear()
    rename_in_file(monkeypatch, "dramatiq.worker", name)
    broker = CoterieBroker("coterie://127.0.0.1:1/hooks", middleware=[])
    request.addfinalizer(broker.close)
    with pytest.raises(MissingHook, match=name):
        dramatiq.Worker(broker, worker_threads=0).start()
    with pytest.raises(MissingHook, match=name):
        broker.consume("default")
