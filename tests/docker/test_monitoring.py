"""The alert rules and the Grafana dashboard, against promtool and the metrics of real nodes."""

import json
import re
import shutil
import subprocess
import urllib.request
from collections import defaultdict
from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from support.clusters import new_cluster
from support.http_client import http_request
from support.redis_server import NEEDED, redis_server

FILES = Path(__file__).resolve().parents[2] / "docker" / "monitoring"
RULES = yaml.safe_load((FILES / "alerts.yml").read_text())["groups"][0]["rules"]
DASHBOARD = json.loads((FILES / "grafana.json").read_text())
TARGETS = [target for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]


def promtool(*arguments, text=None):
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed")
    done = subprocess.run(
        ["promtool", *arguments], input=text, capture_output=True, text=True, cwd=FILES
    )
    assert done.returncode == 0, done.stdout + done.stderr


def scrape(cluster):
    """The label sets of each metric."""
    found = defaultdict(list)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for url in cluster.http:
        with opener.open(f"{url}/metrics?format=prometheus") as response:
            for family in text_string_to_metric_families(response.read().decode()):
                for sample in family.samples:
                    found[sample.name].append({"job": "$job", **sample.labels})
    return found


def test_rules_pass_their_unit_tests():
    promtool("check", "rules", "--lint-fatal", "alerts.yml")
    promtool("test", "rules", "alerts.test.yml")


def test_every_alert_is_tested_and_documented(root):
    for path in (FILES / "alerts.test.yml", root / "docs" / "monitoring.md"):
        assert set(re.findall(r"Coterie\w+", path.read_text())) == {r["alert"] for r in RULES}


def test_dashboard_queries_parse(tmp_path):
    rules = [{"record": f"q{n}", "expr": target["expr"]} for n, target in enumerate(TARGETS)]
    text = json.dumps({"groups": [{"name": "dashboard", "rules": rules}]})
    (tmp_path / "rules.yml").write_text(text.replace("$__rate_interval", "1m"))
    promtool("check", "rules", tmp_path / "rules.yml")


def test_queue_throughput_counts_once_when_leadership_leaves_and_returns(tmp_path):
    """The queue gets one message a second, and node b leads for two of the 15 s scrapes."""
    samples = {"a": "0+15x9 stale _ 180+15x4", "b": "_x10 150 165 stale"}
    tests = []
    for target in TARGETS:
        for name in re.findall(r"coterie_queues_\w+_total", target["expr"]):
            series = [
                {"series": f'{name}{{job="$job",queue="q",node="{node}"}}', "values": values}
                for node, values in samples.items()
            ]
            query = target["expr"].replace("$__rate_interval", "2m")
            check = {"expr": query, "eval_time": "4m", "exp_samples": [{"value": 1}]}
            tests.append({"interval": "15s", "input_series": series, "promql_expr_test": [check]})
    assert len(tests) == 3
    (tmp_path / "test.yml").write_text(json.dumps({"tests": tests}))
    promtool("test", "rules", tmp_path / "test.yml")


@NEEDED
@pytest.mark.slow
def test_nodes_serve_every_named_metric_and_label_by_the_conventions():
    with redis_server() as redis, new_cluster(2, store=redis.url) as cluster:
        with cluster.client(timeout=30) as c, c.lock("a"):
            assert not c.lock("a").acquire(False)
            c.queue("jobs").put(b"")
            c.cache("pages").get("a")
            c.topic("news").publish(b"")
        served = scrape(cluster)
        for url in cluster.http:
            text = http_request(url, "GET", "/metrics?format=prometheus").body.decode()
            promtool("check", "metrics", text=text)
    queries = [rule["expr"] + " " + rule["annotations"]["summary"] for rule in RULES]
    queries += [target["expr"] + " " + target["legendFormat"] for target in TARGETS]
    queries += [variable["query"] for variable in DASHBOARD["templating"]["list"]]
    for query in queries:
        used = re.findall(r"(?:by \(|without \(|\{\{(?: \$labels\.)?)([\w, ]+)", query)
        labels = set(re.findall(r"\w+", " ".join(used)))
        for name, selector in re.findall(r"(coterie_\w+)(\{.*?\})?", query):
            wanted = set(re.findall(r'(\w+)="(.*?)"', selector))
            matching = [found for found in served[name] if wanted <= found.items()]
            assert matching, f"no node serves {name}{selector}"
            labels -= matching[0].keys()
        assert not labels or "up{" in query, query


@pytest.mark.slow
def test_queues_in_trouble_are_among_the_200_listed():
    with new_cluster(1) as cluster, cluster.client(timeout=30) as c:
        for n in range(400):
            c.queue(f"filler{n}").put_many([b"x"] * 2, delay=3600)
        names = set()
        for n in range(8):
            old, deep, large, dead = [c.queue(f"{k}{n}") for k in ("old", "deep", "large", "dead")]
            old.put(b"")
            deep.put_many([b""] * 10, delay=3600)
            large.put(b"x" * 1000, delay=3600)
            dead.put(b"")
            dead.get().reject()
            names |= {old.name, deep.name, large.name, dead.name}
        served = scrape(cluster)
    for metric in ("coterie_queues_ready", "coterie_queues_oldest_seconds"):
        assert len(served[metric]) == 200
        assert names <= {labels["queue"] for labels in served[metric]}


@pytest.mark.slow
def test_a_nodes_figures_raise_the_alerts_for_a_blocked_group_and_for_failing_jobs(tmp_path):
    with new_cluster(1) as cluster, cluster.client() as c:
        c.queue("blocked").put_many([b""] * 3, group="g")
        c.queue("blocked").get()
        for queue in (c.queue("failing"), c.queue("recovered")):
            for _ in range(3):
                queue.put(b"")
                queue.get().nack(delay=60)
        queue.put(b"")
        queue.get().ack()
        text = http_request(cluster.http[0], "GET", "/metrics?format=prometheus").body.decode()
    # Nothing happens for 20 minutes, so only the ages grow.
    series = [
        {"series": name, "values": f"{value}+{60 * ('_seconds' in name and float(value) > 0)}x20"}
        for name, value in re.findall(r"^(coterie_queues_\S+) (\S+)$", text, re.MULTILINE)
    ]
    check = {
        "expr": 'sum by (alertname, queue) (ALERTS{alertstate="firing",queue!=""})',
        "eval_time": "20m",
        "exp_samples": [
            {"labels": '{alertname="CoterieQueueStalled",queue="blocked"}', "value": 1},
            {"labels": '{alertname="CoterieQueueFailing",queue="failing"}', "value": 1},
        ],
    }
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [check]}
    file = tmp_path / "test.yml"
    file.write_text(json.dumps({"rule_files": [str(FILES / "alerts.yml")], "tests": [test]}))
    promtool("test", "rules", file)
