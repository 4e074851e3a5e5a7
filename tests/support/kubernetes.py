"""Runs the StatefulSet of a manifest as local processes, and scripts that use kubectl against it.

A pod gets its manifest's command, environment, secrets and claim. Only its paths, its ports and its
listen address are changed, and each start gets a new loopback address.
"""

import http.client
import re
import select
import shlex
import shutil
import ssl
import subprocess
import time

import yaml

from . import private_dns
from .ports import free_base
from .processes import clean_environment, command_line

DEADLINE_S = 300
RESTART_S = 3.0

KUBECTL = r"""
exec 3>&1 4<&0 >output 2>&1 </dev/null
kubectl() {
    if test $1 = exec; then
        test $2 != -i || shift
        ( . pods/$2.env; cd pods/$2; shift 3; exec "$@" )
    else
        echo "$*" >&3; read code <&4; return $code
    fi
}
"""


class Kubernetes:
    def __init__(self, directory):
        self.directory, self.base = directory, free_base(1)
        self.python_path = private_dns.install(directory / "dns")
        for folder in ("bin", "pods", "secrets", "claims"):
            (directory / folder).mkdir()
        program = directory / "bin" / "coterie"
        program.write_text(f'#!/bin/sh\nexec {shlex.join(command_line())} "$@"\n')
        program.chmod(0o755)
        self.env = clean_environment(PYTHONPATH=self.python_path)
        self.env["PATH"] = f"{program.parent}:{self.env['PATH']}"
        self.template, self.wanted = None, []
        self.pods, self.addresses, self.starts = {}, {}, []
        self.pending = set()
        """The pods that do not start."""
        self._restart_at = {}
        self._job = None

    @property
    def container(self):
        (container,) = self.template["spec"]["containers"]
        return container

    def move_ports(self, text):
        return re.sub(r"\b[78][012]01\b", lambda port: str(int(port[0]) - 7001 + self.base), text)

    def port(self, name):
        (number,) = (p["containerPort"] for p in self.container["ports"] if p["name"] == name)
        return int(self.move_ports(str(number)))

    def run(self, script, code=0):
        """Run a shell script, expect this exit code and return its output."""
        script = self.move_ports(script).replace("/tmp/", "tmp/").replace(" /data", " data")
        command = ["sh", "-ec", KUBECTL + script]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        output = self.directory / "output"
        with subprocess.Popen(command, cwd=self.directory, env=self.env, **pipes) as shell:

            def serve():
                readable = select.select([shell.stdout], [], [], 0)[0]
                if readable and (line := shell.stdout.readline()):
                    print(self._kubectl(line.split()) or 0, file=shell.stdin, flush=True)
                return shell.poll() is not None

            try:
                self.until(serve, f"the script ends; see {output}")
            finally:
                shell.kill()
        assert shell.returncode == code, output.read_text()
        return output.read_text()

    def until(self, condition, what):
        deadline = time.monotonic() + DEADLINE_S
        while not (self._reconcile() or condition()):
            assert time.monotonic() < deadline, f"not within {DEADLINE_S} s: {what}"
            time.sleep(0.05)

    def wait_until_ready(self):
        for pod in self.wanted:
            self.until(lambda pod=pod: self.passes(pod, "readinessProbe"), f"{pod} is ready")

    def passes(self, pod, probe):
        """Like the kubelet, it uses the pod's address and does not verify the certificate."""
        request = self.container[probe]["httpGet"]
        assert request["scheme"] == "HTTPS"
        return self.status(pod, request["port"], request["path"]) == 200

    def status(self, pod, port, path, **headers):
        """The status of a GET over HTTPS, or None if the pod does not respond."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        address = self.addresses[pod], self.port(port)
        connection = http.client.HTTPSConnection(*address, context=context, timeout=5)
        try:
            connection.request("GET", path, headers=headers)
            return connection.getresponse().status
        except OSError:
            return None
        finally:
            connection.close()

    def log(self, pod):
        return (self.directory / "pods" / f"{pod}.log").read_text()

    def delete_pods(self, *pods):
        """The StatefulSet starts them again at its next turn."""
        for pod in pods:
            self.pods[pod].terminate()
        for pod in pods:
            assert self.pods[pod].wait(60) in (0, 76, -15, 143)  # the last two: while it started
            del self.pods[pod]
            (self.directory / "dns" / pod).unlink()

    def close(self):
        for process in self.pods.values():
            process.kill()
            process.wait()

    def _kubectl(self, words):
        """Returns an exit code if the command fails."""
        match words:
            case ["create", "secret", "generic", name, *files]:
                self._create_secret(name, dict(file.split("=")[1:] for file in files))
            case ["delete", "secret", name, "--ignore-not-found"]:
                shutil.rmtree(self.directory / "secrets" / name, ignore_errors=True)
            case ["create", "secret", "tls", name, certificate, key]:
                files = certificate.removeprefix("--cert="), key.removeprefix("--key=")
                self._create_secret(name, dict(zip(("tls.crt", "tls.key"), files, strict=True)))
            case ["apply", "-f", path]:
                for document in yaml.safe_load_all((self.directory / path).read_text()):
                    self._apply(
                        document["kind"], document["metadata"]["name"], document.get("spec")
                    )
            case ["scale", "statefulset/coterie", "--replicas=0"]:
                self.wanted = []
                self._reconcile()
            case ["rollout", "restart", "statefulset/coterie"]:
                for pod in reversed(self.wanted):
                    self.delete_pods(pod)
                    self.wait_until_ready()
            case ["create", "job", _, "--from=cronjob/coterie-backup"]:
                self._run_job()
            case ["wait", "--for=condition=complete" | "--for=condition=ready", _, _]:
                pass  # the job has run, and the pod is only a folder
            case ["delete", "pod", "coterie-volume", *_]:
                shutil.rmtree(self.directory / "pods" / "coterie-volume", ignore_errors=True)
            case ["rollout", "status", "statefulset/coterie", "--timeout=1h"]:
                if self.pending.intersection(self.wanted):
                    return 1
                self.wait_until_ready()
            case ["wait", "--for=delete", *pods, _]:
                assert not {pod.removeprefix("pod/") for pod in pods} & self.pods.keys()
            case ["delete", "pvc", *claims]:
                for claim in claims:
                    assert claim.removeprefix("data-") not in self.pods
                    shutil.rmtree(self.directory / "claims" / claim)
            case _:
                raise AssertionError(f"unexpected: kubectl {words}")
        return None

    def _apply(self, kind, name, spec):
        if kind == "StatefulSet":
            assert self.template in (None, spec["template"]), "this would restart every pod"
            self.template = spec["template"]
            self.wanted = [f"coterie-{ordinal}" for ordinal in range(spec["replicas"])]
            self._reconcile()
        elif kind == "PersistentVolumeClaim":
            (self.directory / "claims" / name).mkdir()
        elif kind == "CronJob":
            self._job = spec["jobTemplate"]["spec"]["template"]["spec"]
        elif kind == "Pod":
            (root := self.directory / "pods" / name).mkdir()
            root.with_suffix(".env").touch()
            (root / "data").symlink_to(self._folders(spec)["/data"])

    def _folders(self, spec):
        """The folder that stands for each mount path of a pod."""
        volumes = {}
        for volume in spec["volumes"]:
            if secret := volume.get("secret"):
                folder = self.directory / "secrets" / secret["secretName"]
                for file in folder.iterdir():
                    file.chmod(secret["defaultMode"])
            else:
                folder = self.directory / "claims" / volume["persistentVolumeClaim"]["claimName"]
            volumes[volume["name"]] = str(folder)
        (container,) = spec["containers"]
        return {mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]}

    def _run_job(self):
        def mounted(text):
            return re.sub("|".join(folders), lambda path: folders[path[0]], text)

        folders = self._folders(self._job)
        (container,) = self._job["containers"]
        env = {each["name"]: mounted(each["value"]) for each in container["env"]}
        subprocess.run(list(map(mounted, container["command"])), env=self.env | env, check=True)

    def _create_secret(self, name, files):
        (folder := self.directory / "secrets" / name).mkdir()
        for key, path in files.items():
            shutil.copyfile(self.directory / path, folder / key)

    def _reconcile(self):
        self.delete_pods(*(pod for pod in self.pods if pod not in self.wanted))
        for pod in self.wanted:
            if pod in self.pending:
                continue
            if pod not in self.pods:
                self._start(pod)
            elif self.pods[pod].poll() is not None:  # a StatefulSet's restartPolicy is Always
                now = time.monotonic()
                if now >= self._restart_at.setdefault(pod, now + RESTART_S):
                    self._start(pod)

    def _start(self, pod):
        self.starts.append(pod)
        self._restart_at.pop(pod, None)
        address = self.addresses[pod] = f"127.0.1.{len(self.starts)}"
        (self.directory / "dns" / pod).write_text(address)
        root = self.directory / "pods" / pod
        (root / "tmp").mkdir(parents=True, exist_ok=True)
        env = {**self._environment(pod), "COTERIE_BIND": address}
        exports = (f"export {name}={shlex.quote(value)}\n" for name, value in env.items())
        root.with_suffix(".env").write_text("".join(exports))
        command = self.container["command"]
        with open(root.with_suffix(".log"), "a") as log:
            self.pods[pod] = subprocess.Popen(command, cwd=root, env=self.env | env, stderr=log)

    def _environment(self, pod):
        fields, found = {"metadata.name": pod, "metadata.namespace": "default"}, {}
        fields["metadata.labels['topology.kubernetes.io/zone']"] = "abc"[int(pod[-1]) % 3]
        for each in self.container["env"]:
            value = each.get("value") or fields[each["valueFrom"]["fieldRef"]["fieldPath"]]
            value = re.sub(r"\$\((\w+)\)", lambda name: found[name[1]], self.move_ports(value))
            found[each["name"]] = self._mounted(pod, value) if value.startswith("/") else value
        return found

    def _mounted(self, pod, path):
        folder, _, name = path.rpartition("/")
        (mount,) = (m for m in self.container["volumeMounts"] if m["mountPath"] in (folder, path))
        volume = mount["name"]
        secrets = {v["name"]: v.get("secret") for v in self.template["spec"]["volumes"]}
        if secret := secrets.get(volume):
            file = self.directory / "secrets" / secret["secretName"] / name
            if "subPathExpr" in mount:  # the pod sees no later change of the Secret
                entry = file.with_name(mount["subPathExpr"].replace("$(COTERIE_NAME)", pod))
                (file := self.directory / "pods" / pod / name).unlink(missing_ok=True)
                shutil.copyfile(entry, file)
            file.chmod(secret["defaultMode"])
            return str(file)
        return str(self.directory / "claims" / f"{volume}-{pod}" / name)
