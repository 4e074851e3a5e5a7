"""The table, the checks and the output of `coterie bench compare --sweep`, without servers."""

import asyncio
import contextlib
import multiprocessing
import time

import pytest

from coterie.bench.compare import command, report
from coterie.bench.compare.sweep.apis.base import Backlog
from coterie.bench.compare.sweep.features import FEATURES, Trial
from coterie.bench.compare.sweep.rows import CELLS, INTERFACES


class Memory:
    """A cache and a queue."""

    def __init__(self):
        self.values, self.messages = {}, []

    def get(self, key):
        return self.values.get(key)

    def get_many(self, keys):
        return {key: self.values[key] for key in keys if key in self.values}

    def set(self, key, value):
        self.values[key] = value

    def set_many(self, values):
        self.values.update(values)

    def delete(self, key):
        del self.values[key]

    def delete_many(self, keys):
        for key in keys:
            del self.values[key]

    def create_queue(self, name):
        pass

    def put(self, name, body, delay, key):
        self.messages.append(body)

    def put_many(self, name, bodies):
        self.messages += bodies

    def take(self, name):
        return self.messages.pop(0)

    def delete_queue(self, name):
        return len(self.messages)


class Idle:
    def __getattr__(self, name):
        return lambda *arguments: None


@pytest.mark.parametrize(
    "name",
    ["get", "set", "delete", "get_many", "set_many", "delete_many", "put", "put_many", "get_ack"],
)
def test_a_feature_fails_if_its_calls_do_nothing(name):
    def run(api, plain):
        feature = FEATURES[name]
        asyncio.run(feature.run(Trial(api, plain, feature.sizes[0], 3, contextlib.nullcontext())))

    memory = Memory()
    run(memory, memory)
    assert memory.values == {}
    with pytest.raises(RuntimeError):
        run(Idle(), Memory())


def test_a_backlog_is_timed_across_the_processes_of_a_worker(capfd):
    task, printed = Backlog(warm_up=2, size=5).task(), {}
    for number in range(1, 7):
        began = time.monotonic()
        process = multiprocessing.get_context("fork").Process(target=task)
        process.start()
        process.join()
        if line := capfd.readouterr().out:
            printed[number] = began < float(line) < time.monotonic()
    assert printed == {2: True, 5: True}


def test_every_listed_feature_has_a_row():
    for name, interface in INTERFACES.items():
        for feature in interface.features.split():
            assert command.matching_rows([f"{name}.{feature}*"])
    assert {name.split(".")[1] for name in CELLS} == set(FEATURES)


def test_patterns_select_rows_in_the_order_of_the_table():
    chosen = command.matching_rows(["put_proc*", "http.get.*", "*nc.lock", "sync.lock"])
    assert chosen == ["sync.lock", "async.lock", "http.get.100B", "http.get.100kB", "put_processes"]


def test_the_worst_ratio_comes_first(capsys):
    def row(ours, cpu=None):
        return report.row_of("", report.MICROSECONDS, {"coterie": [ours], "redis": [100]}, cpu)

    rates = report.summarize("put_processes", {"coterie": [1e3], "rabbitmq": [500], "redis": [5e3]})
    rows = {"fast": row(50), "many": report.as_times("many", rates), "slow": row(900, row(1200))}
    report.show_sweep(report.Comparison("a machine", 1, 1, {}, {}, report.worst_first(rows)))
    assert [line.split() for line in capsys.readouterr().out.splitlines()[1:5]] == [
        ["slow", "900", "redis", "100", "9.00", "12.00"],
        ["many", "1,000", "rabbitmq", "2,000", "0.50", "-"],
        ["many", "1,000", "redis", "200", "5.00", "-"],
        ["fast", "50", "redis", "100", "0.50", "-"],
    ]
