"""Reads the key and the group of a message that is being sent."""

from __future__ import annotations

import traceback
from collections.abc import Iterator, Mapping
from typing import Any

import dramatiq

from .._shared.workers.job_options import NAMES, PLAIN, JobOptions

IDENTITY = "coterie_identity"
"""The option by which a retry or a pipeline's next step counts as the same member of a group."""
_OWN = (IDENTITY,)


def with_actors(
    broker: dramatiq.Broker, actor_name: str, options: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return a message's options, and those of its actor if this process knows that."""
    actor = broker.actors.get(actor_name)
    return {**actor.options, **options} if actor and actor.options else options


def take_job_options(broker: dramatiq.Broker, message: dramatiq.Message[Any]) -> JobOptions:
    """Return a message's key and group, and add those of its actor to its own options."""
    options = with_actors(broker, message.actor_name, message.options)
    if (job := JobOptions.read(options, _OWN)) is not PLAIN:
        message.options.update({name: options[name] for name in NAMES if name in options})
    return job


def check_parts(broker: dramatiq.Broker, message: dramatiq.Message[Any], job: JobOptions) -> None:
    """Refuse a key in a group or pipeline, and a bad option of a later step.

    The worker that sends such a step could not tell anybody.
    """
    if job.key is not None and _is_sent_as_part():
        job.refuse_key_in("group or pipeline")
    if not message.options:
        return
    for step in steps_of(message):
        callbacks = step.options.get("group_completion_callbacks") or ()
        if callbacks or step is not message or step.options.get("pipe_target"):
            for part in (step.asdict(), *callbacks):
                options = with_actors(broker, part["actor_name"], part["options"])
                JobOptions.read(options, _OWN).refuse_key_in("group or pipeline")


def steps_of(message: dramatiq.Message[Any]) -> Iterator[dramatiq.Message[Any]]:
    """Yield a message, and then the later steps of its pipeline."""
    yield message
    while fields := message.options.get("pipe_target"):
        yield (message := dramatiq.Message(**fields))


def _is_sent_as_part() -> bool:
    """Only the stack shows it, because a group without a callback sends its members unchanged."""
    callers = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
    return dramatiq.group.__module__ in callers
