"""A plugin behaves the same under the released and the present names of its interface."""

import pytest

from coterie.nodes.engine.assembly import assemble
from coterie.protocols.plugin import (
    ANSWERS_BYTES,
    Hint,
    Notification,
    Operation,
    Replicated,
    Request,
    Result,
    StateMachine,
    answers,
)
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Identity, Member
from coterie.protocols.registry import builtin
from coterie.protocols.session.messages import GRANTED, KeepAliveRequest, OpenSession


class Ring(Operation, frozen=True, tag=0):
    pass


class Rung(Result, frozen=True, tag=1):
    token: int


class Sound(Hint, frozen=True, tag=2):
    source: str


class Machine:
    def apply(self, moment, operation):
        moment.tell(client=moment.client, hint=Sound("machine"))
        return Rung(0)

    def size(self):
        return 0


class Released(Machine):
    def news(self, moment, session, number):
        return Rung(number)


class Present(Machine):
    def wait_state(self, moment, session, number):
        return Rung(number)


class ReleasedSubclass(Released, StateMachine):
    pass


class PresentSubclass(Present, StateMachine):
    pass


class Bell(Replicated):
    name = "bell"
    messages = (Ring, Rung, Sound)

    def __init__(self, machine):
        self.machine = lambda group: machine()

    def on_request(self, request):
        self.port.tell(client=request.client, hint=Sound("port"))
        super().on_request(request)


class Node:
    """A one-node cluster with the bell plugin, and a client with a session."""

    def __init__(self, machine):
        plugins, members = [*builtin(), Bell(machine)], [Member("n", 0, True)]
        self.engine = assemble(Identity(0, "n", 1), plugins, Settings(partitions=1), members, {}, 1)
        self.effects = self.engine.start(0.0)
        self.results, self.notifications, self.session = [], [], 0
        for _ in range(150):
            self.turn()
        self.session = self.call("session", 0, OpenSession(1, 10**9)).session

    def turn(self, *requests):
        self.engine.begin(self.engine.now + 0.02)
        if self.effects.records:
            self.engine.durable(self.effects.write_number)
        for request in requests:
            self.engine.on_request(request)
        self.effects = self.engine.end()
        self.results += [results[0] for _, results in self.effects.responses]
        self.notifications += [n for sent in self.effects.notifications.values() for n in sent]

    def call(self, plugin, sequence, message):
        self.turn(Request(plugin, 7, self.session, 0, 0, 10**8, [sequence], [message], b"route"))
        for _ in range(6):
            self.turn()
        return self.results.pop()


@pytest.mark.parametrize("machine", [Released, Present, ReleasedSubclass, PresentSubclass])
def test_a_keepalive_polls_a_wait_under_either_name(machine):
    response = Node(machine).call("session", 1, KeepAliveRequest(False, (("bell", 42),)))
    assert response.wait_states == ((GRANTED, 42),)


def test_tell_sends_a_hint_as_a_notification():
    node = Node(Released)
    assert node.call("bell", 1, Ring()) == Rung(0)
    assert node.notifications == [Sound("port"), Sound("machine")]
    assert Hint is Notification


def test_answers_runs_queries():
    assert answers(queries=[1, 2], answer=Rung) == [Rung(1), Rung(2)]
    assert ANSWERS_BYTES == 4 << 20
