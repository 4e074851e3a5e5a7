"""The docs name files and commands that exist."""

import re
from pathlib import Path

import pytest

from coterie.__main__ import COMMANDS
from coterie.bench.verification.simulation.simulator import KINDS

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")])
every_page = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))


def missing_paths(text):
    top = "bench|bus|clients|docker|docs|examples|nodes|protocols|tests"
    paths = re.findall(rf"`((?:{top})/[\w/.-]*)(?:::\w+)?`", text)
    return [path for path in paths if not (ROOT / path).exists()]


@every_page
def test_named_paths_exist(page):
    assert missing_paths(page.read_text()) == []


def test_a_missing_path_is_detected():
    assert missing_paths("`bus/frame.py` and `bus/nonsense.py`") == ["bus/nonsense.py"]


@every_page
def test_links_resolve(page):
    links = re.findall(r"\]\(([^)#]+)[^)]*\)", page.read_text())
    files = [link for link in links if "://" not in link]
    assert [link for link in files if not (page.parent / link).exists()] == []


def anchors(page):
    prose = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


@every_page
def test_anchors_resolve(page):
    links = re.findall(r"\]\(([\w./-]*)#([^)]+)\)", page.read_text())
    for file, anchor in links:
        assert anchor in anchors(page.parent / (file or page.name)), f"{file}#{anchor}"


@every_page
def test_named_commands_exist(page):
    assert set(re.findall(r"`(?:\S*/)?coterie (\w+)", page.read_text())) <= set(COMMANDS)


def test_the_design_names_methods_that_exist():
    text = "".join(page.read_text() for page in (ROOT / "docs" / "design").glob("*.md"))
    named = re.findall(r"`([A-Z]\w+)\.(\w+)` (?:\(|in )`([\w/.]+)`", text)
    assert named
    for kind, method, path in named:
        pattern = rf"^class {kind}\b(?:(?!^class ).)*^    def {method}\("
        assert re.search(pattern, (ROOT / path).read_text(), re.MULTILINE | re.DOTALL), method


def test_every_simulator_fault_is_listed():
    text = (ROOT / "docs" / "testing.md").read_text()
    table = text.split("| Target | Faults |")[1].split("\n\n")[0]
    assert set(re.findall(r"`(\w+)`", table)) == set(KINDS)


def test_named_tests_exist():
    sources = "".join(path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    named = {name for page in PAGES for name in re.findall(r"`(test_\w+)`", page.read_text())}
    assert named
    assert named <= set(re.findall(r"def (test_\w+)", sources))


def test_each_private_dependency_names_its_files_and_tests():
    section = (ROOT / "CONTRIBUTING.md").read_text().split("## Private dependencies")[1]
    rows = re.findall(r"^\| `.*", section.split("\n## ")[0], re.MULTILINE)
    assert rows
    for row in rows:
        where, *_, tests = cells = row.strip("| ").split(" | ")
        assert len(cells) == 5 and "`" in tests, row
        for path in re.findall(r"`([^`]+)`", where):
            assert (ROOT / path).exists(), path
        for test in re.findall(r"`([^`]+)`", tests):
            file, _, name = test.partition("::")
            assert f"def {name or 'test_'}" in (ROOT / file).read_text(), test
