"""Commands and users for a real cluster with keys."""

from itertools import count

from click.testing import CliRunner

from coterie.__main__ import cli

from support.http_client import http_request

NUMBERS = count()


def run(cluster, *arguments, key=None):
    env = {"COTERIE_KEYS": str(key or cluster.keys), "COTERIE_ENDPOINTS": cluster.endpoints[0]}
    return CliRunner().invoke(cli, list(map(str, arguments)), env=env, catch_exceptions=False)


class User:
    def __init__(self, cluster, *rules, admin=False):
        self.cluster, self.name = cluster, f"user{next(NUMBERS)}"
        self.key = cluster.data_dir / f"{self.name}.key"
        options = [f"--allow={rule}" for rule in rules] + ["--admin"] * admin
        added = run(cluster, "user", "add", self.name, "--out", self.key, "--token", *options)
        assert added.exit_code == 0, added.output
        self.token = added.stdout.strip()
        self.headers = {"Authorization": f"Bearer {self.token}"}

    def client(self):
        return self.cluster.client(keys=self.key, timeout=30)

    def http(self, method, path, body=None, node=0, **headers):
        return http_request(
            self.cluster.http[node], method, path, body, headers=self.headers | headers
        )
