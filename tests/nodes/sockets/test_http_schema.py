"""Third-party tools work with the OpenAPI document of real nodes."""

from pathlib import Path

import pytest

from support.clusters import new_cluster
from support.environments import Environment
from support.http_client import http_request

CONFIGURATION = """
hooks = "hooks"

# Not --checks, which would override the exception below.
[checks]
enabled = false
not_a_server_error.enabled = true
status_code_conformance.enabled = true
content_type_conformance.enabled = true
response_headers_conformance.enabled = true
response_schema_conformance.enabled = true
unsupported_method.enabled = true
"""
SHORT_WAITS = """
import schemathesis

@schemathesis.hook
def before_call(context, case, kwargs):
    if case.operation.label in ("POST /lock/{name}", "POST /queue/{name}/receive"):
        body = case.body if isinstance(case.body, dict) else {}
        if isinstance(timeout := body.get("timeout", 30), int | float) and 0 < timeout <= 3600:
            case.body, case.media_type = {**body, "timeout": 0.05}, "application/json"
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def tools(tmp_path_factory):
    """A separate environment, because the generator pins libraries that the tests use too."""
    environment = Environment(tmp_path_factory.mktemp("tools"))
    environment.install("openapi-python-client>=0.29", "schemathesis>=4.32")
    return environment


@pytest.fixture
def own_cluster(tmp_path):
    with new_cluster(3) as cluster:
        # A node loads its gateway at the first request, which the tools may not wait for.
        documents = [http_request(url, "GET", "/openapi.json").body for url in cluster.http]
        (tmp_path / "openapi.json").write_bytes(documents[0])
        yield cluster


@pytest.fixture
def run(tools, tmp_path):
    def run(command, *more):
        tools.run(*command.split(), *more, cwd=tmp_path, PYTHONPATH=tmp_path, NO_PROXY="*")

    return run


def test_a_generated_client_works_off_a_queue_while_a_node_is_killed(run, own_cluster, root):
    generate = "openapi-python-client generate --meta none --output-path generated"
    run(generate, "--fail-on-warning", "--path", "openapi.json")
    with own_cluster.client() as client:
        queue = client.queue("tenant/jobs")
        leader = own_cluster.leader(queue.stats()["partition"])
        urls = own_cluster.http[leader:] + own_cluster.http[:leader]
        program = Path(root, "tests/support/generated_worker.py")
        run("python -P", program, queue.name, own_cluster.pid(leader), *urls)
        assert not queue.delete()


def test_schemathesis_finds_no_fault(run, own_cluster, tmp_path):
    url = own_cluster.http[1]
    (tmp_path / "hooks.py").write_text(SHORT_WAITS)
    (tmp_path / "schemathesis.toml").write_text(CONFIGURATION)
    run(
        f"schemathesis run openapi.json --url {url} --phases coverage,fuzzing "
        "--max-examples 20 --seed 1 --suppress-health-check all --request-timeout 60 --no-color "
        "--exclude-operation-id subscribe",  # Its response never ends.
    )
