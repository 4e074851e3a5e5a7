"""The states of one plugin in one replica, and every way from one to another.

In each state, the plugin's journal takes every input. Only `HostedMachine` changes the state.
"""

from __future__ import annotations

from enum import Enum

from ..common.transitions import Transition


class State(Enum):
    MISSING = "The plugin is enabled, but this node lacks its code. Only a restart changes that"
    LOADING = "A new instance replays the journal, a part in each turn"
    RUNNING = "The instance is current, and runs each input as it comes. The journal is on disk"
    READING = "The code has failed, and its instance is gone. The node reads the journal from disk"
    STOPPED = "As READING, but the journal is in memory"
    RESYNCED = "As STOPPED, but the leader's state has replaced the journal's base"


MISSING, LOADING, RUNNING, READING, STOPPED, RESYNCED = State


class Event(Enum):
    REPLAYED = "journal replayed"
    FAILED = "code fails"
    READ = "journal read"
    RETRIED = "second try"
    RESYNC_ARRIVED = "resync arrives"
    RESUMED = "code is in force"
    RESTORED = "snapshot restored"


TRANSITIONS = (
    Transition([LOADING], Event.REPLAYED.value, [RUNNING], "The instance has run the last input"),
    Transition(
        [LOADING, RUNNING],
        Event.FAILED.value,
        [READING],
        "The code raises, its results differ from the other replicas' or from the logged ones, or"
        " its `snapshot` has kept failing while the journal filled up",
    ),
    Transition([READING], Event.READ.value, [STOPPED], "The whole journal is in memory"),
    Transition(
        [STOPPED],
        Event.RETRIED.value,
        [LOADING],
        "The plugin has raised while it was running, perhaps only for lack of memory. The replica"
        " loads it again at once, and its calls wait meanwhile. A plugin has three such tries,"
        " and gets them back after a minute without a failure",
    ),
    Transition(
        [STOPPED],
        Event.RESYNC_ARRIVED.value,
        [RESYNCED],
        "The leader's state arrives in the log. The replica has asked for it, because the plugin's"
        " data here is wrong or its journal is full",
    ),
    Transition(
        [RESYNCED],
        Event.RESUMED.value,
        [LOADING],
        "The plugin had stopped for wrong data, which the resync has replaced, and this node has"
        " the code in force. A plugin that stopped for another reason stays in RESYNCED",
    ),
    Transition(
        [RUNNING, READING, STOPPED],
        Event.RESTORED.value,
        [LOADING],
        "The replica has read a snapshot of its group, from its own disk at a restart or from the"
        " leader. The snapshot's journal replaces the plugin's data",
    ),
)

NEXT = {
    (source, Event(row.event)): target
    for row in TRANSITIONS
    for source in row.sources
    for target in row.targets
}
