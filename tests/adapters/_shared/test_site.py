"""The adapters keep one client for each URL."""

from coterie.clients.contrib._shared.migration.results import EarlierResults
from coterie.clients.contrib._shared.site import PerUrl, Site

NOWHERE = "coterie://127.0.0.1:1"


def test_other_options_or_default_endpoints_select_another_site(monkeypatch):
    site_at = PerUrl(Site)
    monkeypatch.setenv("COTERIE_ENDPOINTS", "tcp://127.0.0.1:1")
    first = site_at("coterie://")
    assert site_at("coterie://") is first
    assert site_at("coterie://", timeout=1) is not first
    monkeypatch.setenv("COTERIE_ENDPOINTS", "tcp://127.0.0.1:2")
    assert site_at("coterie://") is not first


def test_the_least_recently_used_site_is_dropped():
    site_at = PerUrl(Site, count_max=2)
    shop, blog = site_at(f"{NOWHERE}/shop"), site_at(f"{NOWHERE}/blog")
    site_at(f"{NOWHERE}/shop")
    site_at(f"{NOWHERE}/wiki")
    assert site_at(f"{NOWHERE}/shop") is shop
    assert site_at(f"{NOWHERE}/blog") is not blog


def test_a_result_cache_evicts_and_leaves_the_earlier_results_readable(cluster):
    name = "recent"
    hosts = ",".join(one.removeprefix("tcp://") for one in cluster.endpoints)
    site = Site(f"coterie://{hosts}/{name}")
    site.cache("tasks.results")["a"] = b"old"
    results, earlier = (
        site.result_cache("tasks.results"),
        EarlierResults(site.cache("tasks.results")),
    )
    results["a"] = b"new"
    (info,) = [one for one in site.client.caches() if one.name == results.name]
    assert info.name == f"{name}.tasks.results.recent" and info.durable and info.max_bytes
    assert earlier.get("a") == b"old"
    earlier.supersede("a")
    assert (earlier.get("a"), results["a"]) == (None, b"new")
    site.client.close()
