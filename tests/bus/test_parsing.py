"""Values as people type them."""

from pathlib import Path

import pytest

from coterie.clients.arguments import to_seconds
from coterie.clients.config import parsing
from coterie.nodes.config.parsers import log_level, range_ms


@pytest.mark.parametrize(
    ("parse", "value", "forms"),
    [
        (
            parsing.size,
            1 << 29,
            ["512MiB", "512 mib", "512Mi", ".5GiB", "536,870,912", "'512Mi'\r"],
        ),
        (parsing.size, 1_500_000, ["1.5MB", "1500k", "1_500_000", "1500000 bytes"]),
        (parsing.duration, 90, ["90", "9e1", "90S", "1m30s", "1 min 30 sec", "90000ms"]),
        (to_seconds, 0.05, ["50ms", "50000µs"]),
        (range_ms, (1, 2), ["1000-2000", "1-2s", "1000ms - 2s", "1s..2s"]),
        (log_level, "warning", ["WARN", " Warning\r"]),
        (parsing.endpoint, "tcp://localhost:1", ["localhost:1", "TCP://LocalHost:1/"]),
        (
            parsing.endpoints,
            ("tcp://a:1", "tcp://[::1]:2"),
            ["a:1, [::1]:2,", "a:1 [::1]:2", "n1=a:1;n2=[::1]:2", ["a:1", "[::1]:2", "a:1"]],
        ),
        (parsing.path, Path("/u/a b"), ["~/a b", "$HOME/a\\ b", "'/u/a b' ", "file:///u/a%20b"]),
    ],
)
def test_all_spellings_of_a_value_parse_equally(parse, value, forms, monkeypatch):
    monkeypatch.setenv("HOME", "/u")
    assert [parse(form) for form in forms] == [value] * len(forms)


@pytest.mark.parametrize(
    ("parse", "cause", "forms"),
    [
        (parsing.size, "512MiB", ["", "1,5GB", "1.234", "-1", "1XB", "9" * 5000, "²"]),
        (parsing.duration, "50ms", ["", "nan", "1,5s", "1m30", "5 months", "1__0s"]),
        (parsing.endpoint, "no port", ["host", "host:70001", "[::1]"]),
        (parsing.endpoint, "brackets", ["::1:7001", "[host]:1"]),
        (parsing.endpoint, "client port", ["http://localhost:8001"]),
        (parsing.endpoint, "255", ["10.0.0.256:1"]),
        (parsing.path, "not set", ["$NO_SUCH_VARIABLE/data"]),
        (parsing.path, "Windows", ["C:\\data"]),
    ],
)
def test_errors_name_the_cause(parse, cause, forms):
    for form in forms:
        with pytest.raises(ValueError, match=cause):
            parse(form)


def test_an_existing_path_is_not_expanded(tmp_path):
    (tmp_path / "~" / "data").mkdir(parents=True)
    assert parsing.path("~/data", tmp_path) == tmp_path / "~" / "data"
