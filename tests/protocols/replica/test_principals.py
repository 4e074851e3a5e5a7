"""Requests on behalf of another session are deduplicated per requester and owned by the principal.
Also covers reference-counted `once` claims."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.lock.messages import (
    Acquire,
    AcquireAll,
    BeginTransaction,
    BreakDeadlock,
    Commit,
    Converted,
    Granted,
    GrantNotification,
    Queued,
    Release,
    Released,
    SetDetection,
    Withdraw,
)
from coterie.protocols.lock.resolver import SWEEP
from coterie.protocols.plugin import Cancel, Cancelled, Command, Operation, Request
from coterie.protocols.session.messages import (
    EndSession,
    ExpireSession,
    KeepAliveRequest,
    KeepAliveResponse,
    OpenSession,
    RenewSession,
    SessionEnded,
    SessionOpened,
    SessionRenewed,
)
from coterie.protocols.session.plugin import SessionPlugin

from support.control_group import TTL_US, ControlGroup, DirectPort, code, restore

FIRST, SECOND = 21, 22
"""Two clients that act for others (gateways)."""

ALICE, BOB = 501, 502
"""Two clients that others act for."""

ONCE = Acquire("a", once=True, request_id=b"id")


class ProxyGroup(ControlGroup):
    """A control group with two gateways, and sessions of those they act for."""

    def __init__(self) -> None:
        super().__init__()
        self.gateways = {client: self.open(client) for client in (FIRST, SECOND)}
        self.owned = {principal: self.open_for(FIRST, principal) for principal in (ALICE, BOB)}

    def act(
        self, gateway: int, principal: int, operation: Operation, plugin: str = "lock",
        sequence: int = 0,
    ) -> Any:  # fmt: skip
        """An operation for a principal, under the gateway's next sequence or a given one."""
        session = self.gateways[gateway]
        if not sequence:
            sequence = self.sequences[session] = self.sequences.get(session, 0) + 1
        command = Command(plugin, gateway, session, 0, 0, [sequence], [operation], [principal])
        ((result,),) = self.apply(command)
        return result

    def open_for(self, gateway: int, principal: int) -> int:
        opened = self.act(gateway, principal, OpenSession(1, TTL_US, "web"), "session")
        assert isinstance(opened, SessionOpened)
        return opened.session


@pytest.fixture
def group() -> ProxyGroup:
    return ProxyGroup()


def holders(group: ProxyGroup, name: str) -> list[int]:
    return [claim.session for claim in group.locks.index.holders.get(name, {}).values()]


def test_a_grant_belongs_to_the_principal_and_not_the_gateway(group: ProxyGroup) -> None:
    granted = group.act(FIRST, ALICE, Acquire("a"))
    assert isinstance(granted, Granted)
    assert holders(group, "a") == [group.owned[ALICE]]
    group.one("session", EndSession(group.gateways[FIRST]), client=FIRST)
    assert holders(group, "a") == [group.owned[ALICE]], "the gateway's end takes nothing away"
    assert group.act(SECOND, ALICE, Release("a", granted.grant)) == Released()
    assert holders(group, "a") == []


def test_a_repetition_gets_a_response_from_the_requesters_memory(group: ProxyGroup) -> None:
    granted = group.act(FIRST, ALICE, Acquire("a"), sequence=1_000)
    assert group.act(FIRST, ALICE, Acquire("a"), sequence=1_000) == granted
    assert len(group.locks.index.holders["a"]) == 1


def test_one_command_acts_for_several(group: ProxyGroup) -> None:
    session = group.gateways[FIRST]
    operations = [Acquire("a"), Acquire("b"), Acquire("c")]
    command = Command("lock", FIRST, session, 0, 0, [101, 102, 103], operations, [ALICE, 0, BOB])
    group.apply(command)
    assert [holders(group, name) for name in "abc"] == [
        [group.owned[ALICE]], [session], [group.owned[BOB]],
    ]  # fmt: skip
    own = group.one("lock", Acquire("d"), client=FIRST, session=session, sequence=104)
    assert isinstance(own, Granted) and holders(group, "d") == [session]


def test_an_unknown_principal_can_do_nothing(group: ProxyGroup) -> None:
    refused = group.act(FIRST, 999, Acquire("a"))
    assert code(refused) is Code.PERMISSION_DENIED and not group.locks.index.holders
    assert code(group.act(FIRST, 999, RenewSession(), "session")) is Code.PERMISSION_DENIED
    assert group.act(FIRST, 999, EndSession(0), "session") == SessionEnded()
    assert len(group.sessions.sessions) == 4


def test_a_principals_session_is_opened_once_at_any_gateway(group: ProxyGroup) -> None:
    number = group.open_for(FIRST, 777)
    assert group.open_for(SECOND, 777) == number
    assert group.sessions.sessions[number].client == 777


def test_a_principals_session_is_kept_alive_and_ended_at_any_gateway(group: ProxyGroup) -> None:
    number = group.owned[ALICE]
    group.time_us += 4_000_000
    assert group.act(SECOND, ALICE, RenewSession(), "session") == SessionRenewed(TTL_US)
    assert group.sessions.sessions[number].deadline_us == group.time_us + TTL_US
    group.act(FIRST, ALICE, Acquire("a"))
    assert group.act(SECOND, ALICE, EndSession(0), "session") == SessionEnded()
    assert number not in group.sessions.sessions and not group.locks.index.holders


def test_nobody_ends_the_session_of_another_by_its_number(group: ProxyGroup) -> None:
    refused = group.act(FIRST, ALICE, EndSession(group.owned[BOB]), "session")
    assert code(refused) is Code.PERMISSION_DENIED
    assert group.one("session", EndSession(0), client=FIRST) == SessionEnded()
    assert group.gateways[FIRST] in group.sessions.sessions, "0 names nobody's own session"


def test_an_expired_principal_is_gone_for_all_gateways(group: ProxyGroup) -> None:
    number = group.owned[ALICE]
    group.act(FIRST, ALICE, Acquire("a"))
    group.time_us += TTL_US
    deadline_us = group.sessions.sessions[number].deadline_us
    group.one("session", ExpireSession(number, deadline_us))
    for gateway in (FIRST, SECOND):
        assert code(group.act(gateway, ALICE, Acquire("b"))) is Code.PERMISSION_DENIED
    assert not group.locks.index.holders


def test_a_wait_is_reported_to_its_requester(group: ProxyGroup) -> None:
    held = group.act(FIRST, ALICE, Acquire("a"))
    wait = group.act(SECOND, BOB, Acquire("a"))
    assert isinstance(wait, Queued)
    group.act(FIRST, ALICE, Release("a", held.grant))
    ((client, notification),) = group.replica.take_notifications()
    assert isinstance(notification, GrantNotification)
    assert (client, notification.session, notification.wait) == (
        SECOND,
        group.owned[BOB],
        wait.wait,
    )


def test_a_keepalive_polls_the_waits_of_others(group: ProxyGroup) -> None:
    group.act(FIRST, ALICE, Acquire("a"))
    wait = group.act(SECOND, BOB, Acquire("a"))
    port = DirectPort(group, SessionPlugin())
    session = group.gateways[SECOND]
    keepalive = KeepAliveRequest(False, (("lock", wait.wait), ("lock", wait.wait)), (BOB, 0))
    port.plugin.on_request(Request("session", SECOND, session, 0, 0, 0, [1], [keepalive]))
    port.confirm_reads()
    (response,) = port.responded()
    assert isinstance(response, KeepAliveResponse)
    assert [kind for kind, _ in response.wait_states] == [0, 2], (
        "waiting in Bob's session, not in our own"
    )
    port.plugin.on_request(
        Request(
            "session",
            SECOND,
            session,
            0,
            0,
            0,
            [2],
            [KeepAliveRequest(False, (("lock", 1),), (1, 2))],
        )
    )
    assert code(port.responded()[0]) is Code.MALFORMED


def test_a_cancel_undoes_what_was_asked_for_another(group: ProxyGroup) -> None:
    held = group.act(FIRST, ALICE, Acquire("a"), sequence=50)
    wait = group.act(SECOND, BOB, Acquire("a"), sequence=60)
    assert isinstance(wait, Queued) and isinstance(held, Granted)
    assert group.act(SECOND, BOB, Cancel(60), sequence=61) == Cancelled()
    assert not group.locks.index.waits
    assert group.act(FIRST, ALICE, Cancel(50), sequence=51) == Cancelled()
    assert not group.locks.index.holders


# once


@pytest.mark.parametrize("request_id", [b"other", b""])
def test_another_request_of_the_session_waits(group: ProxyGroup, request_id: bytes) -> None:
    held = group.act(FIRST, ALICE, Acquire("a", once=True))
    assert type(group.act(SECOND, ALICE, Acquire("a", once=True, request_id=request_id))) is Queued
    assert group.act(FIRST, ALICE, Release("a", 0, held.token)) == Released()
    assert holders(group, "a") == [group.owned[ALICE]]
    assert code(group.act(FIRST, ALICE, Release("a", 0, held.token))) is Code.NOT_HELD


def test_at_version_9_all_requests_of_a_session_are_repeats(group: ProxyGroup) -> None:
    group.replica.moment.cluster_version = 9
    granted = group.act(FIRST, ALICE, Acquire("a", once=True))
    assert group.act(SECOND, ALICE, Acquire("a", once=True)) == granted


def test_a_request_and_its_repeat_have_one_claim(group: ProxyGroup) -> None:
    granted = group.act(FIRST, ALICE, ONCE)
    assert group.act(SECOND, ALICE, ONCE) == granted
    assert len(group.locks.index.holders["a"]) == 1 and not group.locks.index.waits
    assert isinstance(group.act(SECOND, BOB, ONCE), Queued)


def test_a_wait_is_joined_and_reported_to_all_requesters(group: ProxyGroup) -> None:
    held = group.act(FIRST, ALICE, Acquire("a"))
    wait = group.act(FIRST, BOB, ONCE)
    assert group.act(SECOND, BOB, ONCE) == wait
    refused = group.act(SECOND, BOB, Acquire("a", wait=False, once=True, request_id=b"id"))
    assert code(refused) is Code.WOULD_BLOCK
    group.act(FIRST, ALICE, Release("a", held.grant))
    assert [client for client, _ in group.replica.take_notifications()] == [FIRST, SECOND]
    assert holders(group, "a") == [group.owned[BOB]]


def test_a_wait_requested_only_by_a_dead_node_is_not_granted(group: ProxyGroup) -> None:
    """The caller asked again elsewhere, and was told that it was not had in time."""
    held = group.act(SECOND, ALICE, Acquire("a"))
    group.act(FIRST, BOB, ONCE)
    group.act(SECOND, BOB, ONCE, sequence=80)
    group.act(SECOND, BOB, Cancel(80), sequence=81)
    behind = group.act(SECOND, ALICE, Acquire("a"))
    group.one("session", EndSession(group.gateways[FIRST], lost=True), client=FIRST)
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert [claim.number for claim in group.locks.index.holders["a"].values()] == [behind.wait]
    assert not group.locks.index.waits


def test_a_group_gets_what_a_dead_node_requested_before_it(group: ProxyGroup) -> None:
    held = group.act(SECOND, ALICE, Acquire("a"))
    group.act(FIRST, BOB, ONCE)
    carol = group.open(77)
    group.request(carol, AcquireAll(("a", "b")))
    group.one("session", EndSession(group.gateways[FIRST], lost=True), client=FIRST)
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert holders(group, "a") == holders(group, "b") == [carol]


def test_a_node_that_lost_its_session_no_longer_waits(group: ProxyGroup) -> None:
    """It had no time to say that its caller gave up."""
    held = group.act(SECOND, ALICE, Acquire("a"))
    group.act(FIRST, BOB, ONCE)
    group.gateways[FIRST] = group.open(FIRST, attempt=2)
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert not holders(group, "a")


def test_a_wait_resumed_through_another_session_of_its_node_keeps_its_place(
    group: ProxyGroup,
) -> None:
    """What is taken back is the asking of the session that was lost."""
    held = group.act(SECOND, ALICE, Acquire("a"))
    wait = group.act(FIRST, BOB, ONCE).wait
    group.gateways[FIRST] = group.open(FIRST, attempt=2)
    group.act(FIRST, BOB, ONCE, sequence=71)
    group.act(FIRST, BOB, Withdraw(wait))
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert holders(group, "a") == [group.owned[BOB]]


def test_a_cancel_also_withdraws_the_request_of_a_nodes_earlier_session(group: ProxyGroup) -> None:
    """It never heard of that asking, and so cannot withdraw it."""
    held = group.act(SECOND, ALICE, Acquire("a"))
    group.act(FIRST, BOB, ONCE)
    group.gateways[FIRST] = group.open(FIRST, attempt=2)
    group.act(FIRST, BOB, ONCE, sequence=71)
    group.act(FIRST, BOB, Cancel(71), sequence=72)
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert not holders(group, "a")


def test_giving_up_beside_a_dead_node_leaves_nothing_to_be_granted(group: ProxyGroup) -> None:
    held = group.act(SECOND, ALICE, Acquire("a"))
    group.act(FIRST, BOB, ONCE)
    group.one("session", EndSession(group.gateways[FIRST], lost=True), client=FIRST)
    group.act(SECOND, BOB, ONCE, sequence=80)
    group.act(SECOND, BOB, Cancel(80), sequence=81)
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert not holders(group, "a")


@pytest.mark.parametrize("granted", [True, False])
def test_a_claim_ends_when_its_last_requester_cancels(group: ProxyGroup, granted: bool) -> None:
    held = group.act(FIRST, ALICE, Acquire("a"))
    group.act(FIRST, BOB, ONCE, sequence=70)
    group.act(SECOND, BOB, ONCE, sequence=80)
    if granted:
        group.act(FIRST, ALICE, Release("a", held.grant))
    index = group.locks.index.holders if granted else group.locks.index.waits
    group.act(SECOND, BOB, Cancel(80), sequence=81)
    assert [claim.session for claim in index["a"].values()] == [group.owned[BOB]]
    group.act(FIRST, BOB, Cancel(70), sequence=71)
    assert group.owned[BOB] not in [claim.session for claim in index.get("a", {}).values()]


def test_giving_up_a_grant_leaves_it_to_the_others(group: ProxyGroup) -> None:
    granted = group.act(FIRST, ALICE, ONCE)
    group.act(SECOND, ALICE, ONCE)
    assert group.act(SECOND, ALICE, Withdraw(granted.grant)) == Released()
    assert holders(group, "a") == [group.owned[ALICE]]
    assert group.act(FIRST, ALICE, Withdraw(granted.grant)) == Released()
    assert holders(group, "a") == []


def test_it_is_released_by_name_and_token(group: ProxyGroup) -> None:
    granted = group.act(FIRST, ALICE, ONCE)
    group.act(SECOND, ALICE, ONCE)
    assert code(group.act(SECOND, ALICE, Release("a", 0, granted.token + 1))) is Code.NOT_HELD
    assert code(group.act(SECOND, BOB, Release("a", 0, granted.token))) is Code.NOT_HELD
    assert group.act(SECOND, ALICE, Release("a", 0, granted.token)) == Released()
    assert code(group.act(SECOND, ALICE, Release("a", 0, granted.token))) is Code.NOT_HELD
    again = group.act(FIRST, ALICE, ONCE)
    assert again.token > granted.token


def test_a_wait_is_not_released_by_name(group: ProxyGroup) -> None:
    group.act(FIRST, ALICE, Acquire("a"))
    group.act(FIRST, BOB, ONCE)
    assert code(group.act(FIRST, BOB, Release("a", 0))) is Code.NOT_HELD
    assert len(group.locks.index.waits["a"]) == 1


def test_the_other_mode_is_refused(group: ProxyGroup) -> None:
    group.act(FIRST, ALICE, Acquire("a", shared=True, once=True, request_id=b"id"))
    assert code(group.act(FIRST, ALICE, ONCE)) is Code.SETTINGS_DIFFER


def test_it_survives_a_snapshot(group: ProxyGroup) -> None:
    group.act(FIRST, ALICE, ONCE)
    group.act(FIRST, BOB, ONCE)
    chunks = list(group.locks.snapshot())
    group.reset_locks()
    restore(group.locks, chunks)
    group.locks.check()
    assert isinstance(group.act(SECOND, ALICE, ONCE), Granted)
    assert isinstance(group.act(SECOND, BOB, ONCE), Queued)
    group.act(SECOND, ALICE, EndSession(0), "session")
    assert holders(group, "a") == [group.owned[BOB]]


def test_other_claims_of_the_session_are_independent(group: ProxyGroup) -> None:
    group.act(FIRST, ALICE, Acquire("a", shared=True))
    first = group.act(FIRST, ALICE, Acquire("a", shared=True, once=True, request_id=b"id"))
    assert isinstance(first, Granted) and len(group.locks.index.holders["a"]) == 2
    group.act(FIRST, ALICE, Release("a", 0, first.token))
    assert len(group.locks.index.holders["a"]) == 1


@pytest.mark.parametrize("upgraded", [False, True])
def test_a_cancel_spares_a_grant_reported_through_another_gateway(
    group: ProxyGroup, upgraded: bool
) -> None:
    """A caller gave up at one gateway and asked again at another, which was quicker."""
    transaction = group.act(FIRST, ALICE, BeginTransaction()).transaction
    if upgraded:
        group.act(FIRST, ALICE, Acquire("a", shared=True, owner=transaction))
    group.act(FIRST, ALICE, Acquire("a", owner=transaction), sequence=1_000)
    reported = group.act(SECOND, ALICE, Acquire("a", owner=transaction))
    assert isinstance(reported, Converted) and not reported.shared
    assert group.act(FIRST, ALICE, Cancel(1_000)) == Cancelled()
    assert [claim.token for claim in group.locks.index.holders["a"].values()] == [reported.token]
    assert not any(claim.shared for claim in group.locks.index.holders["a"].values())
    group.locks.check()
    group.act(SECOND, ALICE, Commit(transaction))
    assert not group.locks.index.holders


def test_an_upgrade_requested_elsewhere_is_taken_back(group: ProxyGroup) -> None:
    transaction = group.act(FIRST, ALICE, BeginTransaction()).transaction
    group.act(FIRST, ALICE, Acquire("a", shared=True, owner=transaction))
    group.act(SECOND, ALICE, Acquire("a", owner=transaction), sequence=1_000)
    assert group.act(SECOND, ALICE, Cancel(1_000)) == Cancelled()
    assert [claim.shared for claim in group.locks.index.holders["a"].values()] == [True]


# --- transactions over several nodes ------------------------------------------------------------


def begun(group: ProxyGroup, principal: int) -> int:
    number: int = group.act(SECOND, principal, BeginTransaction()).transaction
    return number


def test_the_wait_of_a_transaction_is_joined_at_another_node(group: ProxyGroup) -> None:
    held = group.act(SECOND, ALICE, Acquire("a"))
    transaction = begun(group, BOB)
    wait = group.act(FIRST, BOB, Acquire("a", owner=transaction), sequence=70)
    assert group.act(SECOND, BOB, Acquire("a", owner=transaction), sequence=80) == wait
    refused = group.act(SECOND, BOB, Acquire("a", wait=False, owner=transaction))
    assert code(refused) is Code.WOULD_BLOCK
    refused = group.act(SECOND, BOB, Acquire("a", shared=True, owner=transaction))
    assert code(refused) is Code.NO_ROOM, "it would wait in two modes"
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert [client for client, _ in group.replica.take_notifications()] == [FIRST, SECOND]
    group.act(FIRST, BOB, Cancel(70), sequence=71)
    assert holders(group, "a") == [group.owned[BOB]], "the other was told that it has it"
    group.act(SECOND, BOB, Commit(transaction))
    assert not holders(group, "a")


def test_a_transactions_wait_ends_when_its_last_requester_cancels(group: ProxyGroup) -> None:
    group.act(SECOND, ALICE, Acquire("a"))
    transaction = begun(group, BOB)
    group.act(FIRST, BOB, Acquire("a", owner=transaction), sequence=70)
    group.act(SECOND, BOB, Acquire("a", owner=transaction), sequence=80)
    group.act(FIRST, BOB, Cancel(70), sequence=71)
    assert len(group.locks.index.waits["a"]) == 1
    group.act(SECOND, BOB, Cancel(80), sequence=81)
    assert not group.locks.index.waits


def test_a_transactions_wait_from_a_dead_node_is_not_granted(group: ProxyGroup) -> None:
    held = group.act(SECOND, ALICE, Acquire("a"))
    group.act(FIRST, BOB, Acquire("a", owner=begun(group, BOB)))
    group.one("session", EndSession(group.gateways[FIRST], lost=True), client=FIRST)
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert not holders(group, "a") and not group.locks.index.waits


@pytest.mark.parametrize("swept", [False, True])
def test_a_wait_from_a_dead_node_closes_no_cycle(group: ProxyGroup, swept: bool) -> None:
    first, second = begun(group, ALICE), begun(group, BOB)
    group.act(SECOND, ALICE, Acquire("a", owner=first))
    group.act(SECOND, BOB, Acquire("b", owner=second))
    forsaken = group.act(FIRST, BOB, Acquire("a", owner=second))
    if swept:
        group.act(FIRST, ALICE, SetDetection(SWEEP))
    group.one("session", EndSession(group.gateways[FIRST], lost=True), client=FIRST)
    wait = group.act(SECOND, ALICE, Acquire("b", owner=first))
    assert isinstance(wait, Queued)
    if swept:
        holding = (
            next(iter(group.locks.index.holders["b"])),
            next(iter(group.locks.index.holders["a"])),
        )
        edges = (("b", wait.wait, holding[0]), ("a", forsaken.wait, holding[1]))
        group.act(SECOND, ALICE, BreakDeadlock(edges))
    assert not group.locks.resolver.deadlocks and list(group.locks.index.waits) == ["b"]
    group.act(SECOND, BOB, Commit(second))
    assert holders(group, "b") == [group.owned[ALICE]]


def test_withdrawing_twice_leaves_nothing_behind(group: ProxyGroup) -> None:
    third = 23
    group.gateways[third] = group.open(third)
    group.act(FIRST, ALICE, Acquire("a"))
    wait = group.act(FIRST, BOB, ONCE).wait
    for gateway in (SECOND, third):
        group.act(gateway, BOB, ONCE)
    for gateway in (FIRST, FIRST, SECOND, third):
        group.act(gateway, BOB, Withdraw(wait))
    assert not group.locks.index.waits and not group.locks.index.once
    assert isinstance(group.act(SECOND, BOB, ONCE), Queued)


def test_a_wait_from_a_dead_node_blocks_no_reader(group: ProxyGroup) -> None:
    group.act(SECOND, ALICE, Acquire("a", shared=True, once=True, request_id=b"id"))
    group.act(FIRST, BOB, ONCE)
    carol = group.open(77)
    assert isinstance(group.request(carol, Acquire("a", shared=True)), Queued), "nobody barges"
    group.one("session", EndSession(group.gateways[FIRST], lost=True), client=FIRST)
    dave = group.open(78)
    assert isinstance(group.request(dave, Acquire("a", shared=True)), Granted)
    assert holders(group, "a") == [group.owned[ALICE], carol, dave]


# Unconfirmed grants


def grant_after_a_wait(group: ProxyGroup, acquire: Acquire, *gateways: int) -> None:
    held = group.act(SECOND, ALICE, Acquire("a"))
    for gateway in gateways:
        group.act(gateway, BOB, acquire, sequence=70)
    group.act(SECOND, ALICE, Release("a", held.grant))
    assert holders(group, "a") == [group.owned[BOB]]


def crash(group: ProxyGroup, gateway: int) -> None:
    group.one("session", EndSession(group.gateways[gateway], lost=True), client=gateway)


@pytest.mark.parametrize("confirmed_by", [None, FIRST, SECOND])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_a_grant_after_a_wait_ends_with_its_gateway_until_it_is_confirmed(
    group: ProxyGroup, in_transaction: bool, confirmed_by: int | None
) -> None:
    acquire = Acquire("a", owner=begun(group, BOB)) if in_transaction else ONCE
    grant_after_a_wait(group, acquire, FIRST)
    group.act(SECOND, ALICE, Acquire("a"))
    chunks = list(group.locks.snapshot())
    group.reset_locks()
    restore(group.locks, chunks)
    if confirmed_by:
        group.act(confirmed_by, BOB, acquire)
    crash(group, FIRST)
    assert holders(group, "a") == [group.owned[BOB if confirmed_by else ALICE]]


@pytest.mark.parametrize("gives_up", [False, True])
def test_an_unconfirmed_grant_ends_with_its_last_requester(
    group: ProxyGroup, gives_up: bool
) -> None:
    grant_after_a_wait(group, ONCE, FIRST, SECOND)
    crash(group, FIRST)
    assert holders(group, "a") == [group.owned[BOB]]
    if gives_up:
        group.act(SECOND, BOB, Cancel(70))
    else:
        crash(group, SECOND)
    assert not holders(group, "a")


def test_a_release_takes_no_shared_grant_that_another_request_has_yet_to_confirm(group) -> None:
    older, newer = (Acquire("a", shared=True, once=True, request_id=id) for id in (b"1", b"2"))
    held = group.act(SECOND, ALICE, Acquire("a"))
    group.act(FIRST, BOB, older)
    group.act(SECOND, BOB, newer)
    group.act(SECOND, ALICE, Release("a", held.grant))
    token = group.act(SECOND, BOB, newer).token
    group.act(SECOND, BOB, Release("a", 0, token=token))
    assert holders(group, "a") == [group.owned[BOB]]
    crash(group, FIRST)
    assert not holders(group, "a")


def test_at_version_10_a_grant_needs_no_confirmation(group: ProxyGroup) -> None:
    """The gateways of 0.9 send none."""
    group.replica.moment.cluster_version = 10
    grant_after_a_wait(group, ONCE, FIRST)
    crash(group, FIRST)
    assert holders(group, "a") == [group.owned[BOB]]
