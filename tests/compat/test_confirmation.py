"""A directory below the oldest cluster version needs the operator's confirmation, once."""

import contextlib
import errno
import subprocess

import pytest

from coterie.nodes import identity
from coterie.nodes.storage.disk import DirectoryInUse, FileDisk
from coterie.nodes.storage.migration.confirmation import UpgradeUnconfirmed, check_directory
from coterie.nodes.storage.snapshots import CorruptSnapshot
from coterie.protocols.versions import CLUSTER, OLDEST, check_peer

from support.releases import FIXTURES, PREVIOUS, RELEASES

OLDER = [release for release, version in RELEASES.items() if version < OLDEST]


def extract(release, directory):
    archive = FIXTURES / release / "embedded.tar.xz"
    subprocess.run(["tar", "-xmf", archive, "-C", directory], check=True)
    return directory / "node1"


@pytest.mark.slow
@pytest.mark.parametrize("release", OLDER)
def test_an_older_directory_is_refused_until_it_was_confirmed(release, tmp_path):
    directory = extract(release, tmp_path)
    before = identity.read(directory)
    for _ in range(2):
        with pytest.raises(UpgradeUnconfirmed, match=f"at cluster version {RELEASES[release]},"):
            check_directory(directory, "node1", confirmed=False)
    check_directory(directory, "node1", confirmed=True)
    check_directory(directory, "node1", confirmed=False)
    assert identity.read(directory) == before


def test_the_latest_release_needs_no_confirmation_even_on_a_full_disk(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    directory = extract(PREVIOUS, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(identity, "replace_file", refuse)
        check_directory(directory, "node1", confirmed=False)
    assert not identity.is_checked(directory)
    check_directory(directory, "node1", confirmed=False)
    assert identity.is_checked(directory)


def test_a_directory_in_use_is_not_confirmed(tmp_path):
    directory = extract(OLDER[-1], tmp_path)
    with contextlib.closing(FileDisk(directory / "log")), pytest.raises(DirectoryInUse):
        check_directory(directory, "node1", confirmed=True)
    assert not identity.is_checked(directory)


@pytest.mark.parametrize("damage", [lambda path: path.write_bytes(b"x"), lambda p: p.unlink()])
def test_a_damaged_snapshot_is_reported_as_at_any_start(damage, tmp_path):
    directory = extract(OLDER[-1], tmp_path)
    for path in directory.glob("snapshots/0-*"):
        damage(path)
    with pytest.raises(CorruptSnapshot):
        check_directory(directory, "node1", confirmed=False)


@pytest.mark.parametrize(
    ("has_cluster", "in_force", "supported", "oldest", "may_join"),
    [
        (True, OLDEST, OLDEST, 0, True),
        (True, OLDEST - 1, OLDEST, 0, False),
        (True, OLDEST - 1, OLDEST + 1, OLDEST - 1, False),
        (True, OLDEST - 1, OLDEST, OLDEST, True),
        (False, 1, OLDEST, 0, True),
        (False, 1, OLDEST - 1, 0, False),
    ],
)
def test_an_empty_node_joins_no_peer_that_would_stay_older(
    has_cluster, in_force, supported, oldest, may_join
):
    versions = ((CLUSTER, in_force),), ((CLUSTER, supported),)
    assert (check_peer("n1", int(has_cluster), *versions, oldest) is None) == may_join
