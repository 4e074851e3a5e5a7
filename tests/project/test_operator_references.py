"""The generated pages of metrics, status codes and limits leave out nothing that a node reports."""

import ast
import re
import runpy
import sys
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from coterie.nodes.monitoring.reasons import Cause
from coterie.protocols.registry import builtin

from support.http_client import http_request

ROOT = Path(__file__).resolve().parents[2]
SOURCES = sorted([*(ROOT / "nodes").rglob("*.py"), *(ROOT / "protocols").rglob("*.py")])


@pytest.fixture(scope="module")
def generator():
    return runpy.run_path(str(ROOT / "docs" / "generate.py"))


def listed(page):
    return set(re.findall(r"(?m)^\| `(\w+)` \|", (ROOT / "docs" / page).read_text()))


def nodes_of(kind, word):
    """The syntax nodes of this kind, in the source files that contain `word`."""
    for path in SOURCES:
        if word in (text := path.read_text()):
            yield from ((path, one) for one in ast.walk(ast.parse(text)) if isinstance(one, kind))


def lines_run_by(function):
    lines, before = set(), sys.gettrace()

    def trace(frame, event, argument):
        lines.add((frame.f_code.co_filename, frame.f_lineno))
        return trace

    sys.settrace(trace)
    try:
        function()
    finally:
        sys.settrace(before)
    return {(Path(file).resolve(), line) for file, line in lines}


def test_the_generator_reaches_every_statement_that_yields_a_metric(generator):
    """So no metric can hide behind a condition, or take its name from a node's data."""
    yields = {
        (path, statement.lineno)
        for path, function in nodes_of(ast.FunctionDef, "[Metric]")
        if function.returns and "[Metric]" in ast.unparse(function.returns)
        if function.name != "numbers"
        for statement in ast.walk(function)
        if isinstance(statement, ast.Yield | ast.YieldFrom)
    }
    assert yields
    assert yields - lines_run_by(lambda: list(generator["metrics"].declared())) == set()


def test_no_builtin_plugin_has_metrics_without_a_declaration():
    """`numbers`, the default, makes a metric of whatever number a status has."""
    without_status = ["_users"]
    assert [one.name for one in builtin() if not hasattr(one, "metrics_of")] == without_status
    imports = nodes_of(ast.alias, "metrics import")
    assert [path.name for path, alias in imports if alias.name == "numbers"] == ["hooks.py"]


def test_a_node_serves_exactly_the_listed_metrics(cluster):
    text = http_request(cluster.http[0], "GET", "/metrics?format=prometheus").body.decode()
    served = {
        family.name.removeprefix("coterie_") + "_total" * (family.type == "counter")
        for family in text_string_to_metric_families(text)
    }
    assert served == {name for name in listed("metrics.md") if not name.startswith("store_")}


def test_every_reason_has_a_listed_code():
    assert listed("status-codes.md") == set(Cause)
    codes = {
        ast.unparse(call.args[0] if call.args else call)
        for _, call in nodes_of(ast.Call, "Reason(")
        if ast.unparse(call.func) == "Reason"
    }
    a_cause = r"cause|Cause\.\w+( if \w+ else Cause\.\w+)?"
    assert codes and [code for code in codes if not re.fullmatch(a_cause, code)] == []


def test_a_node_reports_exactly_the_listed_limits(generator, cluster):
    limits = http_request(cluster.http[0], "GET", "/metrics").json["limits"]
    reported = {use["limit"]: use["most"] for use in limits}
    assert reported.keys() == listed("limits.md")
    fixed = {limit.name: most for limit, most in generator["limits"].FIXED.items()}
    assert fixed.items() <= reported.items()
