"""Plain `coterie node` processes at default settings, each with its own copy of the node key."""

from __future__ import annotations

import secrets
import tempfile
from pathlib import Path

from .....clients.config import key_files
from .....nodes.admin import rotation
from .....nodes.admin.administration import Administration
from .....nodes.local.launcher import Launcher
from .....protocols.users.messages import AddUser, User
from .....protocols.users.rules import hash_token
from ..observed import WAIT_S, ObservedCluster

NODE_KEY = "node.key"
USER_KEY = "user.key"


class _Launcher(Launcher):
    def start(self, index: int) -> None:
        if self.keys:
            self._environ[key_files.VARIABLE] = str(self.copy_key(index))
        super().start(index)

    def copy_key(self, index: int) -> Path:
        own = self.directory / f"{self.plans[index].name}.key"
        key_files.save(own, key_files.load(self.directory / NODE_KEY), replace=own.exists())
        return own


class StrictCluster(ObservedCluster):
    def __init__(self, nodes: int, directory: Path | None, *, keys: bool) -> None:
        super().__init__(nodes, keys=keys)
        self._parent = directory

    def add_user(self) -> tuple[str, str]:
        """Return the key file and the HTTP token of a new plain user, or "" without keys."""
        if not self.keys:
            return "", ""
        issued = key_files.load(self.keys).issue("application")
        key_files.save(self.data_dir / USER_KEY, issued)
        token = secrets.token_urlsafe(32)
        rules = ("lock:*:write", "queue:*:write", "cache:*:write")
        user = User(issued.name, rules, False, issued.public, hash_token(token))
        with self.administration() as cluster:
            cluster.change_users(AddUser(user, cluster.users().revision))
        return str(self.data_dir / USER_KEY), token

    def administration(self) -> Administration:
        return Administration(self.endpoints, WAIT_S, keys=self.keys)

    def rotate(self, step: str) -> None:
        """As `coterie keys rotate`. The nodes keep their copies until `copy_key`."""
        paths = (self.data_dir / NODE_KEY, Path(self.keys), self.data_dir / USER_KEY)
        before = {path: key_files.load(path) for path in paths}
        for path, after in rotation.rotate(step, before, admin=False).items():
            key_files.save(path, after, replace=True)

    def copy_key(self, index: int) -> None:
        assert isinstance(self._running, _Launcher)
        self._running.copy_key(index)

    def _new_launch(self) -> Launcher:
        if self._parent is not None:
            self._parent.mkdir(parents=True, exist_ok=True)
        directory = Path(tempfile.mkdtemp(prefix="coterie-chaos-", dir=self._parent)).absolute()
        plans = [self._next_plan(number) for number in range(1, self._nodes + 1)]
        return _Launcher(plans, directory, env=self._env, remove=True)
