"""The delay of a job that a worker leaves for another."""

from types import SimpleNamespace

import pytest

from coterie.clients.contrib._shared.workers import unclaimed


def message_with(headers, is_redriven=False):
    lease = SimpleNamespace(delivery=SimpleNamespace(is_redriven=is_redriven))
    return SimpleNamespace(headers=headers, token=1, _lease=lease)


def test_a_job_dies_once_its_delays_add_up_to_a_day():
    jobs, headers, delays = unclaimed.Unclaimed(), {"own": "kept"}, []
    while passing := jobs.next_pass(message_with(headers), "unknown task"):
        delay_s, headers = passing
        delays.append(delay_s)
    assert delays[0] < 1 and sum(delays) == pytest.approx(unclaimed.UNCLAIMED_S, rel=0.01)
    assert unclaimed.without_wait(message_with(headers)) == {"own": "kept"}
    assert jobs.next_pass(message_with(headers, is_redriven=True), "unknown task")[0] < 1


@pytest.mark.parametrize("text", ["", "nan", "inf", "-1.0", "soon"])
def test_a_bad_header_starts_a_new_wait(text):
    message = message_with({unclaimed.HEADER: text})
    assert unclaimed.Unclaimed().next_pass(message, "unknown task")[0] < 1


def test_a_redriven_job_that_is_passed_on_still_gets_new_retries():
    _, headers = unclaimed.Unclaimed().next_pass(message_with({}, is_redriven=True), "unknown task")
    assert unclaimed.is_redriven(message_with(headers))
    assert not unclaimed.without_wait(message_with(headers))
