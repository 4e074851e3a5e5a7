"""Rate limits and Dramatiq's groups carry on from the processes of an earlier release."""

import contextlib
import json
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from limits import parse
from limits.strategies import STRATEGIES

from coterie.clients.contrib._shared.migration import windows
from coterie.clients.contrib.limits import CoterieStorage

from support.releases import PREVIOUS, PROGRAMS, Installation
from support.time_travel import age_cache

pytestmark = pytest.mark.slow

DAY_S = 86_400


@pytest.fixture
def url(cluster):
    return f"{cluster.endpoints[0].replace('tcp', 'coterie')}/{uuid.uuid4().hex}"


@contextlib.contextmanager
def shell(installation, url):
    def evaluate(expression):
        print(expression, file=process.stdin, flush=True)
        line = process.stdout.readline()
        assert line, process.stderr.read()
        return json.loads(line)

    with installation.start(PROGRAMS / "counts_shell.py", url) as process:
        try:
            yield evaluate
        finally:
            process.kill()


@pytest.fixture
def old(old_source, url, tmp_path):
    with shell(Installation(tmp_path / "old", old_source), url) as evaluate:
        yield evaluate


@pytest.fixture
def new(release, url, tmp_path):
    with shell(Installation(tmp_path / "new"), url) as evaluate:
        yield evaluate


@pytest.mark.parametrize("release", ["7f05062f"])  # the last that counted in its own process
@pytest.mark.parametrize("strategy", sorted(STRATEGIES))
def test_old_hits_count_until_they_expire_or_are_cleared(old, url, strategy, monkeypatch):
    storage, limit, long_name = CoterieStorage(url), parse("10/day"), "é" * 300
    limiter = STRATEGIES[strategy](storage)
    assert old(f"hits({strategy!r}, '10/day', 4)") == 4
    assert old(f"hits({strategy!r}, '10/day', 10, {long_name!a})") == 10
    reset_at, remaining = limiter.get_window_stats(limit, "ada")
    assert remaining == 6 and reset_at - time.time() == pytest.approx(DAY_S, abs=60)
    assert limiter.hit(limit, "ada") and old(f"hits({strategy!r}, '10/day', 2)") == 2
    assert sum(limiter.hit(limit, "ada") for _ in range(9)) == 3
    assert not limiter.hit(limit, long_name)
    limiter.clear(limit, long_name)
    assert limiter.hit(limit, long_name, cost=10)

    age_cache(storage._cache, 1.45 * DAY_S)
    # 55 % of the 6 old hits and of the 4 new ones, each rounded down.
    assert limiter.get_window_stats(limit, "ada").remaining == (5 if "sliding" in strategy else 10)
    age_cache(storage._cache, DAY_S)
    monkeypatch.setattr(windows, "monotonic", lambda: time.monotonic() + 2 * windows.RECHECK_S)
    monkeypatch.setattr(storage._cache, "get_many", lambda _: pytest.fail("it reads old counters"))
    assert limiter.hit(limit, "ada", cost=10)


@pytest.mark.parametrize("release", [PREVIOUS])
@pytest.mark.parametrize("creator", ["old", "new"])
def test_both_releases_count_each_member_of_a_group_once(old, new, creator):
    size = 250
    constants = "vars(sys.modules['coterie.clients.contrib.dramatiq.barriers'])"
    new(f"{constants}.update(IDS_KEPT=70, MOVE_FROM=90, MOVE_BY=90)")
    assert {"old": old, "new": new}[creator](f"barrier.create({size})")
    assert not new("any(map(finish, range(70)))")
    assert not old("any(map(finish, range(0, 80, 2)))")
    assert not new("any(map(finish, range(200)))")
    with ThreadPoolExecutor(2) as pool:
        rest = f"any(map(finish, [*range(0, 200, 5), *range(200, {size - 1})]))"
        assert not any(pool.map(lambda side: side(rest), (old, new)))
    assert old("finish('last')") and new("finish('last')")


@pytest.mark.parametrize("release", [PREVIOUS])
def test_both_releases_share_a_limiter(old, new):
    take = "sum(backend.incr('slots', 1, 45, 600_000) for _ in range(30))"
    with ThreadPoolExecutor(2) as pool:
        assert sum(pool.map(lambda side: side(take), (old, new))) == 45
    assert old("backend.decr('slots', 1, 0, 600_000)") and new(take) == 1
