"""How `queue put --lines` splits standard input."""

import gzip
import sys

import pytest

from coterie.clients.cli import lines
from coterie.clients.cli.common import INPUT_BYTES_MAX, Failed

JOBS = ["日本語", "resize 1.jpg", "", "mail änna 😀"]
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-32"]
ENCODINGS += [f"utf-{bits}-{order}" for bits in (16, 32) for order in ("le", "be")]


@pytest.fixture
def split(tmp_path, monkeypatch):
    def split(data, read_bytes=lines.READ_BYTES):
        (tmp_path / "stdin").write_bytes(data)
        with open(tmp_path / "stdin") as file:
            monkeypatch.setattr(sys, "stdin", file)
            monkeypatch.setattr(lines, "READ_BYTES", read_bytes)
            return [line for line in lines.input_lines() if line is not None]

    return split


@pytest.mark.parametrize("encoding", ENCODINGS)
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends_give_the_same_lines(split, capsys, encoding, end):
    for last in ("", end, end + "\x1a"):
        for read_bytes in (4, 1 << 16):
            data = (end.join(JOBS) + last).encode(encoding)
            assert split(data, read_bytes) == [job.encode() for job in JOBS]
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_input_may_arrive_byte_by_byte(split, encoding):
    assert split("ä\r\nb\r\n".encode(encoding), read_bytes=1) == ["ä".encode(), b"b"]


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"", []),
        (b"\xef\xbb\xbf", []),
        (b"\n", [b""]),
        (b"\xe4\r\r\nb", [b"\xe4", b"b"]),
        ("a\n".encode("utf-8-sig") + "b\n".encode("utf-8-sig"), [b"a", b"b"]),
        ("one line".encode("utf-16-le"), [b"one line"]),
    ],
)
def test_unusual_input_is_split_into_the_expected_lines(split, data, expected):
    assert split(data) == expected


@pytest.mark.parametrize(("byte", "name"), [(b"\r", "a carriage return"), (b"\0", "a NUL")])
def test_a_doubtful_byte_is_kept_with_one_warning(split, capsys, byte, name):
    expected = [b"first", b"a" + byte + b"b", b"c" + byte + b"d"]
    assert split(b"\n".join(expected)) == expected
    (warning,) = capsys.readouterr().err.splitlines()
    assert f"line 2 has {name}" in warning


@pytest.mark.parametrize(
    "text",
    [
        b"order 17\n",
        b"order 17\norder 180\norder 181\n",
        b"17\tfirst\r\n18\tsecond\r\n",
        "für Änna\n日本語\n".encode(),
        "für Änna\nfür Bob\n".encode("cp1252"),
    ],
)
def test_one_nul_anywhere_does_not_change_the_encoding(split, text):
    for at in range(len(text) + 1):
        data = text[:at] + b"\0" + text[at:]
        assert split(data) == [one.rstrip(b"\r") for one in data.removesuffix(b"\n").split(b"\n")]


def test_lines_that_all_end_in_a_nul_keep_their_bytes(split):
    assert split(b"order 17\0\norder 18\0\n") == [b"order 17\0", b"order 18\0"]


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
@pytest.mark.parametrize("text", ["привет\n", "上海\n北京\n東京都\n", "नमस्ते\n", "ગુજરાત\n"])
def test_other_scripts_need_no_byte_order_mark(split, text, encoding):
    assert split(text.encode(encoding)) == text.encode().splitlines()


@pytest.mark.parametrize("end", [b"\n", b"\r\n", b"\r"])
def test_the_limit_is_per_line(split, end):
    expected = [b"a" * 1000] * 2000 + [b"b" * INPUT_BYTES_MAX, b"c"]
    assert split(end.join(expected) + end) == expected
    with pytest.raises(Failed, match="line 2 of standard input exceeds"):
        split(b"a" + end + b"b" * (INPUT_BYTES_MAX + 1) + end)


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (gzip.compress(b"a\n", mtime=0), "gzip"),
        ("a\nb\n".encode("utf-16-le") + b"c", "not valid utf-16"),
    ],
)
def test_unreadable_input_is_refused(split, data, cause):
    with pytest.raises(Failed, match=cause):
        split(data)
