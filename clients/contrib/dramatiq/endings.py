"""Ends what waits for a message that will never run."""

from __future__ import annotations

from collections import Counter
from typing import Any

import dramatiq
from dramatiq.middleware import GroupCallbacks
from dramatiq.results import ResultFailure, ResultMissing, Results

from ...errors import Unavailable
from ...queues.views import PeekedMessage
from .._shared.workers.cancellations import Cause
from .._shared.workers.job_options import KEY_OPTION
from .._shared.workers.jobs import Source, describe
from .._shared.workers.unrun import TaskCancelled, is_sent_again
from .cluster import this_thread
from .consumer import decode
from .options import IDENTITY, steps_of, with_actors


def end_cancelled(
    broker: dramatiq.Broker, source: Source, job: PeekedMessage, cause: Cause
) -> None:
    """Fail the results of a message and of its later steps, and count it in its group."""

    def message_in(one: PeekedMessage) -> dramatiq.Message[Any]:
        return decode(one.body, one, source.label)

    try:
        message = message_in(job)
    except Exception:  # It is another program's.
        return
    key = message.options.get(KEY_OPTION)
    if is_sent_again(
        source.queue, key, lambda one: message_in(one).message_id == message.message_id
    ):
        return
    identity = str(message.options.get(IDENTITY) or source.key_of(job))
    try:
        for step in steps_of(message):
            fail_result(broker, step, TaskCancelled.because(cause))
            _count_in_group(broker, _Member(step, identity))
    except dramatiq.BrokerConnectionError as error:
        raise Unavailable(describe(error)) from error


def fail_result(broker: dramatiq.Broker, message: dramatiq.Message[Any], error: Exception) -> None:
    """Store `error` as the result of a message that is to have one, and has none yet.

    For an actor that this process lacks, that is unknown. A needless result only expires.
    """
    options = with_actors(broker, message.actor_name, message.options)
    is_unknown = message.actor_name not in broker.actors
    for results in (one for one in broker.middleware if isinstance(one, Results)):
        is_wanted = options.get("store_results", results.store_results or is_unknown)
        if is_wanted and _lacks_result(results, message):
            ttl_ms = options.get("result_ttl", results.result_ttl)
            results.backend.store_exception(message, error, ttl_ms)


def _lacks_result(results: Results, message: dramatiq.Message[Any]) -> bool:
    try:
        results.backend.get_result(message)
    except ResultMissing:
        return True
    except ResultFailure:
        pass
    except Exception as error:  # Each backend has its own errors for an outage.
        raise dramatiq.ConnectionFailed(error) from error  # type: ignore[no-untyped-call]
    return False


class _Member(dramatiq.MessageProxy):
    """Has what a barrier reads of a `Delivery`. So it counts once, also after a run has counted."""

    def __init__(self, message: dramatiq.Message[Any], identity: str) -> None:
        super().__init__(message)
        self.identity = identity
        self.barrier_waits: Counter[str] = Counter()


def _count_in_group(broker: dramatiq.Broker, member: _Member) -> None:
    this_thread.finishing = member
    try:
        for groups in broker.middleware:
            if isinstance(groups, GroupCallbacks):
                groups.after_process_message(broker, member)  # type: ignore[no-untyped-call]
    finally:
        this_thread.finishing = None
