"""Logging into a pipe that nobody reads."""

import json
import logging
import os

import pytest

from coterie.nodes.monitoring import log_output, logs


@pytest.mark.parametrize("blocking", [True, False])
def test_each_line_is_written_in_order_or_counted_as_dropped(blocking, monkeypatch):
    monkeypatch.setattr(log_output, "FLUSH_S", 0.01)
    source, sink = os.pipe()
    os.set_blocking(sink, blocking)
    handler = log_output.BackgroundHandler(sink)
    handler.setFormatter(logs.LineFormatter("node1", "json"))
    logger = logging.Logger("test")
    logger.addHandler(handler)
    for number in range(500):
        logger.info("%10000d", number)
    handler.flush()

    written = []
    dropped = 0
    with open(source) as reader, open(sink, "w"):
        while len(written) + dropped < 500:
            event = json.loads(reader.readline())
            if event["msg"] == "log lines dropped":
                dropped += event["count"]
            else:
                written.append(int(event["msg"]))
        handler.close()
    assert written == sorted(written)
    assert len(written) + dropped == 500
    assert 100 < len(written) < 250
