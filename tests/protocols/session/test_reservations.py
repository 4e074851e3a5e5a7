"""A node hands out its room for large requests in order, and never more than it has."""

import random

import pytest

from coterie.protocols.allowances import Allowance, Allowances
from coterie.protocols.session.messages import RESERVATION_S, ReserveRoom, RoomNotification
from coterie.protocols.session.reservations import MODEST_BYTES, REQUEST_COPIES, Reservations


@pytest.fixture
def room():
    return Reservations(Allowances(requests=Allowance(1_000 * REQUEST_COPIES)))


def test_clients_get_room_in_the_order_in_which_they_asked(room):
    assert room.reserve(1, ReserveRoom(1, 0, 700), 0.0) == 700
    assert room.reserve(2, ReserveRoom(1, 0, 600), 0.0) == 0
    assert room.reserve(3, ReserveRoom(1, 0, 100), 0.0) == 0, "it would fit, but is not next"
    assert not list(room.advance(0.0))
    assert room.reserve(1, ReserveRoom(2, 0, 700), 0.0) == 0, "a busy client queues again"
    assert list(room.advance(0.0)) == [(2, RoomNotification(1, 600)), (3, RoomNotification(1, 100))]


def test_a_renewal_repeats_a_grant_whose_notification_was_lost(room):
    room.reserve(1, ReserveRoom(1, 0, 700), 0.0)
    room.reserve(2, ReserveRoom(1, 0, 600), 0.0)
    room.reserve(1, ReserveRoom(2, 0, 0), 0.0)
    list(room.advance(0.0))
    assert room.reserve(2, ReserveRoom(1, 0, 600), 0.1) == room.reserved_bytes == 600


def test_a_late_copy_of_an_old_request_changes_nothing(room):
    room.reserve(1, ReserveRoom(2, 300, 0), 0.0)
    assert room.reserve(1, ReserveRoom(1, 0, 700), 0.0) == 0
    assert room.reserved_bytes == 300


def test_the_room_of_a_silent_client_returns(room):
    room.reserve(1, ReserveRoom(1, 0, 700), 0.0)
    room.reserve(2, ReserveRoom(1, 0, 600), 1.0)
    assert room.deadline() == RESERVATION_S
    assert list(room.advance(RESERVATION_S)) == [(2, RoomNotification(1, 600))]


def test_any_request_fits_an_idle_node(room):
    assert room.reserve(1, ReserveRoom(1, 0, 5_000), 0.0) == 5_000


def test_a_lone_client_gets_spare_credit(room):
    assert room.reserve(1, ReserveRoom(1, 0, 10), 0.0) == 125


@pytest.mark.parametrize("seed", range(5))
def test_grants_stay_within_the_room(room, seed):
    source, now = random.Random(seed), 0.0
    for number in range(2_000):
        now += source.random() * 0.2
        room.reserve(
            source.randrange(20),
            ReserveRoom(number, 0, source.randrange(400), source.random() < 0.3),
            now,
        )
        list(room.advance(now))
        room.check()
        assert room.reserved_bytes <= room.credit_bytes + 400, "an idle line may take one more"


def test_slow_clients_hold_up_no_other(room):
    granted = [room.reserve(client, ReserveRoom(1, 0, 2_000, True), 0.0) for client in range(4)]
    assert granted == [2_000, 0, 0, 0]
    assert room.reserve(9, ReserveRoom(1, 0, 700), 0.0) == 700


def test_a_modest_request_passes_the_large_ones(room):
    for client in range(4):
        room.reserve(client, ReserveRoom(1, 0, MODEST_BYTES + 1), 0.0)
    assert room.reserve(9, ReserveRoom(1, 0, 700), 0.0) == 700


def test_a_client_takes_no_idle_line_for_more_than_it_has_in_flight(room):
    room.reserve(1, ReserveRoom(1, 0, 900), 0.0)
    assert room.reserve(1, ReserveRoom(2, 900, 900, True), 0.0) == 0
