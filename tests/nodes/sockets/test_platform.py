"""What nodes assume about glibc and ext4, checked against the real ones."""

import errno
import os
import platform
import subprocess
import sys

import pytest

from coterie.nodes.storage.disk import MIB, FileDisk

pytestmark = pytest.mark.slow

ALLOCATE_IN_A_THREAD = """
import ctypes, threading
from coterie.nodes import system

system.use_one_heap()
thread = threading.Thread(target=bytearray, args=[10_000])
thread.start()
thread.join()
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_threads_share_one_heap():
    command = [sys.executable, "-c", ALLOCATE_IN_A_THREAD]
    stats = subprocess.run(command, capture_output=True, text=True, check=True).stderr
    assert stats.count("Arena ") == 1


START_ZEROMQ = """
import zmq
from coterie.nodes.system import mapped_bytes, use_small_stacks

use_small_stacks()
before = mapped_bytes()
socket = zmq.Context().socket(zmq.DEALER)
print((mapped_bytes() - before) >> 20)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_the_two_threads_of_libzmq_get_small_stacks():
    assert 4 <= int(subprocess.check_output([sys.executable, "-c", START_ZEROMQ])) <= 6


@pytest.fixture
def ext4(tmp_path):
    image, path = tmp_path / "image", tmp_path / "mounted"
    path.mkdir()
    script = 'mkfs.ext4 -q -b 4096 "$0" 64M && mount -o loop "$0" "$1"'
    if subprocess.run(["sh", "-c", script, image, path]).returncode:
        pytest.skip("needs root and mkfs.ext4, to mount an image")
    yield path
    subprocess.run(["umount", "-l", path], check=True)


def test_root_has_room_on_ext4_until_it_is_full(ext4):
    disk = FileDisk(ext4, reserve_bytes=0, hold=False)
    with open(ext4 / "other", "wb", buffering=0) as file:
        while disk.has_room(MIB // 4):
            os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), MIB // 8)
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), MIB // 2)
