"""The delay of a job that a worker leaves for another."""

import time
from types import SimpleNamespace
from unittest import mock

import coterie
from coterie.clients.contrib._shared.workers import unclaimed


def test_without_room_for_its_note_an_old_job_neither_spins_nor_dies():
    notes = mock.Mock(**{"get.return_value": None, "set.side_effect": coterie.Full("no room")})
    enqueued_at = time.time() - 2 * unclaimed.UNCLAIMED_S
    message = SimpleNamespace(id="1", enqueued_at=enqueued_at, deliveries=1, token=1)
    delay_s = unclaimed.Unclaimed(notes, "label").next_delay_s(message, "unknown task")
    assert delay_s >= unclaimed.DELAY_MAX_S
