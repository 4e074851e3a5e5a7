"""The order in which a node's process starts."""

import pytest

from coterie.nodes.server import main


def test_the_heap_is_chosen_before_the_log_starts_its_thread(monkeypatch):
    steps = []

    def configure(*_):
        steps.append("log")
        raise SystemExit

    class Configuration:
        name = log_level = log_format = ""

    monkeypatch.setattr(main, "use_one_heap", lambda: steps.append("heap"))
    monkeypatch.setattr(main.logs, "configure", configure)
    with pytest.raises(SystemExit):
        main.run(Configuration())
    assert steps == ["heap", "log"]
