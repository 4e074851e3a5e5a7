"""A leader streams a group's state and body files, and an operator's command receives them."""

from types import SimpleNamespace

import msgspec
import pytest

from coterie.clients.errors import CorruptLog, Unavailable
from coterie.nodes.admin import administration
from coterie.protocols.errors import Code
from coterie.protocols.placement.copies import (
    IDLE_S,
    PIECE_BYTES,
    READ_AHEAD,
    READ_BYTES,
    UNREADABLE_S,
    Copies,
)
from coterie.protocols.placement.messages import StatePiece
from coterie.protocols.plugin import Failure
from coterie.protocols.replica.body_files import BackupPiece, Ledger

NAME = (1, 5, 99)
ITEMS = (b"a" * PIECE_BYTES, b"b", b"c" * PIECE_BYTES, b"d")


class Leader:
    """`Groups` and `BodySource` for one group. A read completes only in `finish_reads`."""

    def __init__(self, *files):
        self.ledger = Ledger()
        self.blocks = dict(enumerate(files, 1))
        for number, blocks in self.blocks.items():
            self.ledger.create(number, blocks)
        self.reads, self.pins, self.damaged = [], 0, False
        self.copies = Copies(self, self)

    def can_snapshot(self, group):
        return True

    def prepare_snapshot(self, group):
        return True

    def state(self, group, bodies):
        yield from bodies
        yield from ITEMS

    def files(self, group):
        return list(self.ledger.live.values())

    def pin(self, group, files):
        def unpin():
            self.pins -= 1

        self.pins += 1
        return unpin

    def read(self, group, file, first, stop, done):
        self.reads.append((done, self.blocks[file.number][first:stop]))

    def finish_reads(self):
        count = 0
        while self.reads:
            done, blocks = self.reads.pop()
            done([None] * len(blocks) if self.damaged else blocks)
            count += 1
        return count

    def piece(self, number, now=0.0, client=7, name=NAME):
        return self.copies.read(client, name, number, now)


def refusal(result):
    return result.code if isinstance(result, Failure) else None


def test_a_copy_comes_in_pieces_in_their_order():
    leader = Leader()
    found = [leader.piece(number) for number in range(3)]
    assert b"".join(piece.data for piece in found) == b"".join(ITEMS)
    assert [piece.last for piece in found] == [False, False, True]
    assert refusal(leader.piece(3)) is Code.STALE_REQUEST
    assert leader.pins == 0


@pytest.mark.parametrize(
    ("name", "piece"), [(NAME, 2), ((1, 6, 99), 1), ((2, 5, 99), 1), ((1, 5, 98), 1)]
)
def test_no_piece_comes_out_of_order_or_of_another_copy(name, piece):
    leader = Leader()
    assert refusal(leader.piece(0)) is None
    assert refusal(leader.piece(piece, name=name)) is Code.STALE_REQUEST


def test_a_lost_response_can_be_requested_again():
    leader = Leader()
    leader.piece(0)
    assert leader.piece(1) == leader.piece(1) == StatePiece(b"".join(ITEMS[1:3]), last=False)
    assert leader.piece(2) == StatePiece(ITEMS[3], last=True)


def test_copies_are_few_and_do_not_stay():
    leader = Leader()
    for client in (1, 2, 1):
        assert refusal(leader.piece(0, client=client)) is None
    assert refusal(leader.piece(0, client=3)) is Code.BUSY
    leader.copies.forget_idle(IDLE_S)
    assert leader.pins == 0
    assert refusal(leader.piece(0, IDLE_S, client=3)) is None
    assert refusal(leader.piece(1, IDLE_S, client=1)) is Code.STALE_REQUEST


def test_a_long_copy_reads_only_a_little_ahead_and_outlives_consumed_files():
    blocks = [bytes([n]) * READ_BYTES for n in range(8)]
    leader = Leader(blocks[:6], blocks[6:])
    assert leader.piece(0) == StatePiece(b"", last=False)
    leader.ledger.live.clear()
    assert leader.finish_reads() == READ_AHEAD
    for number, block in enumerate(blocks, 1):
        data = leader.piece(number, number * UNREADABLE_S).data
        expected = BackupPiece(
            *((1, 6 * READ_BYTES) if number <= 6 else (2, 2 * READ_BYTES)), block
        )
        assert msgspec.msgpack.decode(data, type=BackupPiece) == expected
        assert leader.finish_reads() <= 1 and leader.pins == 1


def test_an_abandoned_copy_reads_no_further():
    leader = Leader([b"a"], [b"b"])
    leader.piece(0)
    leader.copies.forget_idle(IDLE_S)
    assert leader.finish_reads() == 1


def waiting_for_repair():
    leader = Leader([b"block"])
    leader.damaged = True
    leader.piece(0)
    leader.finish_reads()
    return leader


def test_a_copy_continues_after_a_repair():
    leader = waiting_for_repair()
    assert leader.piece(1, UNREADABLE_S) == StatePiece(b"", last=False)
    leader.damaged = False
    leader.finish_reads()
    assert b"block" in leader.piece(2, UNREADABLE_S + 1).data


def test_a_file_that_is_never_repaired_fails_the_copy():
    leader = waiting_for_repair()
    assert refusal(leader.piece(1, UNREADABLE_S + 1)) is Code.CORRUPT_LOG
    assert leader.pins == 0


def test_a_damaged_file_that_is_no_longer_needed_restarts_the_copy():
    leader = waiting_for_repair()
    leader.ledger.live.clear()
    assert refusal(leader.piece(1)) is Code.STALE_REQUEST
    assert leader.pins == 0


# The command's side

EMPTY, LAST = StatePiece(b"", last=False), StatePiece(b"end", last=True)


@pytest.fixture
def receive(monkeypatch):
    """Runs `Administration.state` on these responses; None stands for a timeout."""

    def run(*responses):
        left = iter(responses)

        def request(endpoints, query, **options):
            run.requested.append(query.piece)
            return {"leader": next(left)}

        with administration.Administration(["tcp://127.0.0.1:1"]) as cluster:
            monkeypatch.setattr(cluster, "_request_leader", lambda *_: ("leader", EMPTY))
            monkeypatch.setattr(cluster._probe, "request", request)
            return b"".join(cluster.state(1))

    run.requested, run.pauses = [], []
    monkeypatch.setattr(administration, "time", SimpleNamespace(sleep=run.pauses.append))
    return run


def test_the_command_pauses_after_empty_pieces_only(receive):
    assert receive(*[EMPTY] * 9, StatePiece(b"the ", last=False), EMPTY, LAST) == b"the end"
    *growing, again = receive.pauses
    assert len(growing) == 10 and growing == sorted(growing)
    assert (growing[-1], again) == (administration.PAUSE_MAX_S, administration.PAUSE_MIN_S)


def test_the_command_repeats_a_request_after_a_timeout_or_a_busy_leader(receive):
    assert receive(None, EMPTY, Failure(Code.BUSY, "busy"), LAST) == b"end"
    assert receive.requested == [1, 1, 2, 2]
    with pytest.raises(Unavailable, match="stopped responding"):
        receive(None, None)


@pytest.mark.parametrize(
    ("code", "error"), [(Code.CORRUPT_LOG, CorruptLog), (Code.STALE_REQUEST, Unavailable)]
)
def test_the_command_reports_the_leaders_own_text(receive, code, error):
    with pytest.raises(error, match="the leader's text"):
        receive(Failure(code, "the leader's text"))
