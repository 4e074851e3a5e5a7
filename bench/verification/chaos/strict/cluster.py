"""Plain `coterie node` processes at default settings, each with its own key file."""

from __future__ import annotations

import contextlib
import secrets
import tempfile
from pathlib import Path

from .....clients.config import key_files
from .....clients.errors import PermissionDenied
from .....nodes.admin import rotation
from .....nodes.admin.administration import Administration
from .....nodes.local.launcher import Launcher
from .....protocols.users.messages import AddUser, User
from .....protocols.users.rules import hash_token
from ..observed import WAIT_S, ObservedCluster
from ..testbed import Broken

NODE_KEY = "node.key"
USER_KEY = "user.key"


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
        self._running.write_key(index)

    def check_revoked(self, index: int) -> None:
        """Raises `Broken` if a member still accepts the key file of a removed node."""
        if self.keys:
            file = self.data_dir / f"{self.name(index)}.key"
            with (
                contextlib.suppress(PermissionDenied),
                Administration(self.endpoints, WAIT_S, keys=file) as cluster,
            ):
                cluster.users()
                raise Broken(f"the key of {self.name(index)} works after its removal")

    def _new_launch(self) -> Launcher:
        directory = Path(tempfile.mkdtemp(prefix="coterie-chaos-", dir=self._parent))
        plans = [self._next_plan(number) for number in range(1, self._nodes + 1)]
        return Launcher(plans, directory, env=self._env, remove=True)
