"""The manifests on a real API server and its controllers, under Pod Security "restricted".

There is no kubelet, so pods are admitted and stay Pending. test_kubernetes.py runs them.
"""

import contextlib
import json
import re
import shlex
import shutil
import subprocess

import pytest

from support.ports import find_free
from support.processes import clean_environment, command_line, until
from support.releases import ROOT

pytestmark = pytest.mark.slow

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
START_S = 300
GUIDE = (ROOT / "docs" / "kubernetes.md").read_text()
PODS = {"coterie-0", "coterie-1", "coterie-2"}

CREDENTIALS = """
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=server -addext subjectAltName=IP:127.0.0.1 \
    -keyout server.key -out server.crt
token=$(openssl rand -hex 16)
echo $token,admin,admin,system:masters > tokens.csv
kubectl config set-cluster test --server=https://127.0.0.1:{api} --certificate-authority=server.crt
kubectl config set-credentials admin --token=$token
kubectl config set-context test --cluster=test --user=admin
kubectl config use-context test
"""
ETCD = """
etcd --data-dir=etcd --listen-client-urls=http://127.0.0.1:{etcd}
    --advertise-client-urls=http://127.0.0.1:{etcd} --listen-peer-urls=http://127.0.0.1:{peer}
"""
API_SERVER = """
kube-apiserver --etcd-servers=http://127.0.0.1:{etcd} --secure-port={api} --bind-address=127.0.0.1
    --advertise-address=127.0.0.1 --endpoint-reconciler-type=none --token-auth-file=tokens.csv
    --tls-cert-file=server.crt --tls-private-key-file=server.key --authorization-mode=RBAC
    --service-account-issuer=test --service-account-key-file=server.key
    --service-account-signing-key-file=server.key --service-cluster-ip-range=10.0.0.0/24
"""
CONTROLLERS = """
kube-controller-manager --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false
    --controllers=serviceaccount,statefulset,job,disruption
"""


class Operator:
    def __init__(self, directory):
        self.directory = directory
        self.env = clean_environment(HOME=str(directory), KUBECONFIG=f"{directory}/kubeconfig")

    def __call__(self, script, check=True):
        script = f'coterie() {{ {shlex.join(command_line())} "$@"; }}\n{script}'
        options = {"cwd": self.directory, "env": self.env, "capture_output": True, "text": True}
        done = subprocess.run(["sh", "-ec", script], timeout=START_S, **options)
        assert not check or done.returncode == 0, done.stdout + done.stderr
        return done

    def succeeds(self, script):
        return self(script, check=False).returncode == 0

    def get(self, kind):
        items = json.loads(self(f"kubectl get {kind} -o json").stdout)["items"]
        return {item["metadata"]["name"]: item for item in items}

    @contextlib.contextmanager
    def running(self, command):
        words = command.split()
        options = {"cwd": self.directory, "env": self.env, "stderr": subprocess.STDOUT}
        with (
            open(self.directory / f"{words[0]}.log", "w") as log,
            subprocess.Popen(words, stdout=log, **options) as process,
        ):
            try:
                yield
            finally:
                process.kill()


@pytest.fixture
def operator(tmp_path):
    for program in PROGRAMS:
        if shutil.which(program) is None:
            pytest.skip(f"{program} is not installed")
    shutil.copytree(ROOT / "docker", tmp_path / "docker")
    ports = dict(zip(("etcd", "peer", "api"), find_free(3), strict=True))
    operator = Operator(tmp_path)
    operator(CREDENTIALS.format(**ports))
    with operator.running(ETCD.format(**ports)), operator.running(API_SERVER.format(**ports)):
        until(lambda: operator.succeeds("kubectl get namespace default"), "the API", START_S)
        operator("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        with operator.running(CONTROLLERS):
            until(lambda: operator.succeeds("kubectl get sa default"), "the controllers", START_S)
            yield operator


def script(heading):
    """The first script under a heading, without the steps that need a running pod."""
    found = re.search(rf"# {heading}\n.*?```sh\n(.*?)```", GUIDE, re.S)[1]
    return re.sub(r"(?m)^kubectl (exec|wait|rollout status) .*\n", "", found)


def test_every_pod_is_admitted_and_finds_what_it_mounts(operator):
    assert "restricted" in operator("kubectl run root --image=coterie", check=False).stderr
    operator(script("Install"))
    operator("cp cluster/admin.key web.key; cp cluster/admin.key backup.key")  # as users' keys
    operator(script("Back up"))
    operator("sed s/CLAIM/data-coterie-0/ docker/kubernetes-volume.yaml | kubectl apply -f -")
    until(lambda: len(operator.get("pods")) == 5, "the controllers' pods", START_S)

    pods, secrets, claims = map(operator.get, ("pods", "secrets", "pvc"))
    assert {name for name in pods if not name.startswith("first-backup-")} == {
        *PODS,
        "coterie-volume",
    }
    for volume in (volume for pod in pods.values() for volume in pod["spec"]["volumes"]):
        if "secret" in volume:
            assert secrets[volume["secret"]["secretName"]]["data"]
        elif "emptyDir" not in volume:
            assert volume["persistentVolumeClaim"]["claimName"] in claims
    until(lambda: operator.get("pdb")["coterie"]["status"]["expectedPods"] == 3, "the budget")

    operator(re.search(r"store_keys\(\).*?\n}\n", GUIDE, re.S)[0] + script("Rotate keys"))
    rotated = operator.get("secrets")["coterie-keys"]["data"]
    assert rotated != secrets["coterie-keys"]["data"]

    # The last steps of a restore.
    operator("kubectl scale statefulset/coterie --replicas=0")
    operator("for n in 0 1 2; do kubectl wait --for=delete pod/coterie-$n --timeout=120s; done")
    operator("kubectl apply -f docker/kubernetes.yaml")
    until(lambda: operator.get("pods").keys() >= PODS, "the pods are back", START_S)
    assert operator.get("secrets")["coterie-keys"]["data"] == rotated
