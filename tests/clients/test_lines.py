"""How `queue put --lines` splits standard input."""

import gzip
import sys

import pytest

from coterie.clients.cli import lines
from coterie.clients.cli.common import INPUT_BYTES_MAX, Failed

JOBS = ["日本語", "resize 1.jpg", " mail änna 😀"]
ENCODINGS = [("", "utf-8"), *(("\ufeff", name) for name in ("utf-8", "utf-16-le", "utf-16-be"))]


@pytest.fixture
def split(tmp_path, monkeypatch):
    def split(data, read_bytes=lines.READ_BYTES):
        (tmp_path / "stdin").write_bytes(data)
        with open(tmp_path / "stdin") as file:
            monkeypatch.setattr(sys, "stdin", file)
            monkeypatch.setattr(lines, "READ_BYTES", read_bytes)
            return [line for line in lines.input_lines() if line is not None]

    return split


@pytest.mark.parametrize(("mark", "encoding"), ENCODINGS)
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r\r\n"])
def test_encodings_and_line_ends_give_the_same_lines(split, mark, encoding, end):
    for last in ("", end, end + "\x1a"):
        for read_bytes in (1, 1 << 16):
            data = (mark + end.join(JOBS) + last).encode(encoding)
            assert split(data, read_bytes) == [job.encode() for job in JOBS]


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"", []),
        (b"a", [b"a"]),
        (b"\xef\xbb\xbf", []),
        (b"\na\n\n \t\r\nb\n\n", [b"a", b"b"]),
        ("a\n".encode("utf-8-sig") + "b\n".encode("utf-8-sig"), [b"a", b"b"]),
    ],
)
def test_blank_lines_and_byte_order_marks_are_no_messages(split, data, expected):
    assert split(data) == expected


@pytest.mark.parametrize("end", [b"\n", b"\r\n"])
def test_the_limit_is_per_line(split, end):
    expected = [b"a" * 1000] * 2000 + [b"b" * INPUT_BYTES_MAX, b"c"]
    assert split(end.join(expected) + end) == expected
    with pytest.raises(Failed, match="line 2 of standard input exceeds"):
        split(b"a" + end + b"b" * (INPUT_BYTES_MAX + 1) + end)


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (gzip.compress(b"a\n", mtime=0), "line 1 .* compressed"),
        ("a\n\nfür Bob\n".encode("cp1252"), "line 3 .* not UTF-8"),
        ("a\nb\n".encode("utf-16-le"), "line 1 .* not UTF-8"),
        ("a\nb\n".encode("utf-32"), "line 1 .* not UTF-8"),
        ("a\nb\n".encode("utf-16") + b"c", "not UTF-8"),
        (b"a\rb\r", "line 1 .* carriage return"),
    ],
)
def test_other_input_is_refused_with_its_cause(split, data, cause):
    with pytest.raises(Failed, match=cause):
        split(data)
