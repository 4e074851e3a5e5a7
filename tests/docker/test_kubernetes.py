"""Validates docker/kubernetes.yaml, and follows docs/kubernetes.md with it on local processes."""

import contextlib
import re
import shutil
import subprocess
import sys

import pytest
import yaml

from coterie.clients.config.parsing import size

from support.http_client import http_request
from support.kubernetes import Kubernetes
from support.ports import find_free
from support.releases import ROOT

MANIFEST = ROOT / "docker" / "kubernetes.yaml"
DOCUMENTS = {d["kind"]: d for d in yaml.safe_load_all(MANIFEST.read_text())}
GUIDE = (ROOT / "docs" / "kubernetes.md").read_text()
INSTALL, SCALE_UP, SCALE_DOWN = re.findall(r"```sh\n(.*?)```", GUIDE, re.S)[:3]
STORE_KEYS = re.search(r"store_keys\(\).*?\n}\n", INSTALL, re.S)[0]
SCALE_UP = STORE_KEYS + SCALE_UP
COTERIE = "kubectl exec coterie-0 -- coterie"
QUEUES = "a b c"


@pytest.fixture
def kubernetes(tmp_path, request):
    """Its parameter has more variables for the pods."""
    if sys.platform != "linux":
        pytest.skip("needs all of 127.0.0.0/8")
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    (tmp_path / "docker").mkdir()
    for manifest in MANIFEST.parent.glob("kubernetes*.yaml"):
        shutil.copy(manifest, tmp_path / "docker")
    with contextlib.closing(Kubernetes(tmp_path)) as found:
        found.env |= getattr(request, "param", {})
        found.run(INSTALL)
        yield found


@pytest.mark.slow
def test_manifests_match_the_kubernetes_schemas():
    from kubernetes_validate import ValidationError, validate

    for document in DOCUMENTS.values():
        validate(document, "1.32", strict=True)
    with pytest.raises(ValidationError):
        validate({**DOCUMENTS["Service"], "spec": {"clusterIp": "None"}}, "1.32", strict=True)


def test_the_secret_keeps_the_entry_that_earlier_manifests_mount(tmp_path):
    (tmp_path / "cluster" / "coterie-0").mkdir(parents=True)
    script = 'kubectl() { echo "$@"; }\n' + STORE_KEYS + "store_keys"
    printed = subprocess.check_output(["sh", "-c", script], cwd=tmp_path, text=True)
    assert re.findall(r"--from-file=(.*?)=", printed) == ["node.key", "coterie-0.key"]


def test_pods_start_and_resolve_before_they_are_ready():
    assert DOCUMENTS["StatefulSet"]["spec"]["podManagementPolicy"] == "Parallel"
    assert DOCUMENTS["Service"]["spec"]["publishNotReadyAddresses"]


def test_queues_and_caches_are_bounded_well_below_the_memory_limit():
    (container,) = DOCUMENTS["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    env = {each["name"]: each.get("value") for each in container["env"]}
    stored = size(env["COTERIE_QUEUE_MEMORY_BYTES"]) + size(env["COTERIE_CACHE_MEMORY_BYTES"])
    assert size(container["resources"]["limits"]["memory"]) >= 4 * stored


@pytest.mark.slow
def test_a_pod_answers_at_the_name_of_the_service(kubernetes):
    assert kubernetes.status("coterie-0", "https", "/", Host="coterie.default.svc:8001") == 200
    assert kubernetes.status("coterie-0", "https", "/", Host="coterie.other.svc:8001") == 403


@pytest.mark.slow
def test_pods_restart_at_new_addresses(kubernetes):
    kubernetes.run(f"{COTERIE} queue put jobs kept")
    for pod in reversed(kubernetes.wanted):
        kubernetes.delete_pods(pod)
        kubernetes.wait_until_ready()
    kubernetes.delete_pods(*kubernetes.wanted)
    kubernetes.wait_until_ready()
    assert kubernetes.run("coterie queue get jobs --keys web.key") == "kept"


@contextlib.contextmanager
def prometheus(kubernetes, folder):
    """Run the shipped job. Its discovery is replaced by the targets that it would find."""
    if shutil.which("prometheus") is None:
        pytest.skip("prometheus is not installed")
    monitoring = ROOT / "docker" / "monitoring"
    for name in ("alerts.yml", "prometheus-kubernetes.yml"):
        shutil.copy(monitoring / name, folder)
    file = folder / "prometheus-kubernetes.yml"
    subprocess.run(["promtool", "check", "config", file], check=True, capture_output=True)
    config = yaml.safe_load(file.read_text())
    (job,) = config["scrape_configs"]
    (discovery,) = job.pop("dns_sd_configs")
    assert discovery["names"][0].startswith(DOCUMENTS["Service"]["metadata"]["name"] + ".default.")
    targets = [f"{address}:{discovery['port']}" for address in kubernetes.addresses.values()]
    job["static_configs"] = [{"targets": list(map(kubernetes.move_ports, targets))}]
    job["scrape_interval"] = "5s"
    file.write_text(yaml.safe_dump(config))
    address = f"127.0.0.1:{find_free(1)[0]}"

    def nodes_with(metric):
        with contextlib.suppress(OSError):
            reply = http_request(f"http://{address}", "GET", f"/api/v1/query?query={metric}")
            if reply.status == 200:
                return sorted(one["metric"]["node"] for one in reply.json["data"]["result"])

    command = ["prometheus", f"--config.file={file}", f"--web.listen-address={address}"]
    with subprocess.Popen([*command, f"--storage.tsdb.path={folder}/tsdb"]) as process:
        try:
            yield nodes_with
        finally:
            process.kill()


@pytest.mark.slow
def test_scale_to_five_scrape_them_and_scale_down_and_up_again(kubernetes, tmp_path):
    def members_are(count):
        names = " ".join(f"coterie-{ordinal}" for ordinal in range(count))
        kubernetes.wait_until_ready()
        kubernetes.run(f"{COTERIE} member check {names} --all")

    kubernetes.run(f"for queue in {QUEUES}; do {COTERIE} queue put $queue $queue; done")
    start_pods, loop, add = SCALE_UP.rpartition("for pod")
    kubernetes.run(start_pods)
    notification = "coterie member add coterie-3 coterie-3.coterie.default.svc:"
    kubernetes.until(
        lambda: notification in kubernetes.log("coterie-3"), "the pod names the next step"
    )
    assert "Scale the StatefulSet" in kubernetes.log("coterie-3")
    kubernetes.until(lambda: kubernetes.passes("coterie-3", "startupProbe"), "it serves HTTPS")
    assert kubernetes.passes("coterie-3", "livenessProbe")
    assert not kubernetes.passes("coterie-3", "readinessProbe")
    assert "tolerates 1 more node failure" in kubernetes.run(loop + add)
    members_are(5)
    with prometheus(kubernetes, tmp_path / "cluster") as nodes_with:
        kubernetes.until(lambda: nodes_with("coterie_healthy") == kubernetes.wanted, "a scrape")
        kubernetes.until(lambda: nodes_with("coterie_queues_ready"), "the metrics of queues")

    remove, sed, stop_pods = SCALE_DOWN.partition("sed")
    kubernetes.run(remove)
    removed = "removed from its cluster"
    kubernetes.until(lambda: kubernetes.log("coterie-4").count(removed) > 1, "a restart is refused")
    kubernetes.run(sed + stop_pods)
    members_are(3)

    kubernetes.run(SCALE_UP)
    members_are(5)
    assert [kubernetes.starts.count(f"coterie-{ordinal}") for ordinal in range(3)] == [1, 1, 1]

    # An emptied pod is refilled by a leader that its settings do not list.
    kubernetes.run(f"{COTERIE} leader transfer coterie-4")
    kubernetes.delete_pods("coterie-3")
    shutil.rmtree(tmp_path / "claims" / "data-coterie-3")
    members_are(5)
    assert kubernetes.run(f"for q in {QUEUES}; do {COTERIE} queue get $q; done") == "abc"


def script(heading):
    return re.search(rf"# {heading}\n.*?```sh\n(.*?)```", GUIDE, re.S)[1]


@pytest.mark.slow
def test_back_up_rotate_the_keys_and_restore(kubernetes, tmp_path):
    kubernetes.run("coterie queue put jobs saved --keys web.key\n" + script("Back up"))
    kubernetes.run("coterie queue purge jobs --keys web.key; cp web.key missed.key")
    for step in ("prepare", "switch", "finish"):
        rotate = script("Rotate keys").replace("step=prepare", f"step={step}")
        kubernetes.run(STORE_KEYS + rotate)
    assert kubernetes.run("coterie queue put jobs x --keys missed.key || echo $?").endswith("77\n")
    kubernetes.run(script("Restore"))
    assert kubernetes.run("coterie queue get jobs --keys web.key") == "saved"
    assert len(list(tmp_path.glob("claims/data-*/old-*/node.json"))) == 3
    kubernetes.run("kubectl create job second --from=cronjob/coterie-backup")
    assert len(list(tmp_path.glob("claims/coterie-backups/*.backup"))) == 2


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kubernetes", [{"COTERIE_REPAIR_AFTER": "5"}], indirect=True)
def test_each_loop_stops_at_one_of_five_pods_that_does_not_come_back(kubernetes, tmp_path):
    def states():
        return re.findall(r"(?m)^coterie-\d +\S+ +(\w+)", kubernetes.run(f"{COTERIE} member ls"))

    def impatient(text):
        return text.replace("--timeout 600", "--timeout 3")

    kubernetes.pending = {"coterie-3"}
    assert "it has not connected yet" in kubernetes.run(impatient(SCALE_UP), code=75)
    kubernetes.run(f"{COTERIE} member wait --timeout 60")
    assert states() == ["member", "member", "member", "dead"]

    kubernetes.pending = set()
    kubernetes.run(SCALE_UP[SCALE_UP.rindex("for pod") :])
    kubernetes.run(script("Back up"))
    kubernetes.pending = {"coterie-1"}  # Its zone also has coterie-4.
    kubernetes.delete_pods("coterie-1")
    kubernetes.run(f"{COTERIE} member wait --allow-dead --timeout 60")
    assert "coterie-1 has not come back" in kubernetes.run(impatient(SCALE_DOWN), code=75)
    assert states() == ["member", "dead", "member", "member", "member"]

    restore = script("Restore").replace('coterie-2"', 'coterie-2 coterie-3 coterie-4"')
    kubernetes.run(restore, code=1)
    assert len(list(tmp_path.glob("claims/data-*/old-*/node.json"))) == 5
    assert (tmp_path / "new-data").exists()
