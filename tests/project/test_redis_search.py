"""The search in docs/from-redis.md finds a site's direct uses of Redis."""

import os
import re
import subprocess

USES = {
    "site/shop/limits.py": "from django_redis import get_redis_connection",
    "site/shop/celery/hooks.py": "import redis",
    "site/shop/redis/locks.py": "URL = 'redis://cache'",
    "site/shop/depth.py": "connection.default_channel.client.llen('celery')",
    "site/shop/purge.py": "connection.channel().client.delete('celery')",
    "site/shop/peek.py": "with channel.conn_or_acquire() as store: pass",
    "site/shop/results.py": "app.backend.client.keys()",
    "site-packages/nautobot/core/celery/control.py": "channel.client.lrange(queue, 0, -1)",
}
OTHERS = {
    "site/shop/views.py": "channel.client_id, response.client",
    "site-packages/celery/backends/redis.py": "import redis",
    "site-packages/kombu/transport/redis.py": "import redis",
    "site-packages/redis/client.py": "from redis import utils",
}


def test_it_finds_each_use_and_skips_only_the_libraries_themselves(root, tmp_path):
    stand_in = {"bin/python": f"#!/bin/sh\necho {tmp_path}/site-packages"}
    for name, text in (USES | OTHERS | stand_in).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    (tmp_path / "bin/python").chmod(0o755)
    page = (root / "docs/from-redis.md").read_text()
    [search] = re.findall(r"```sh\n(grep .+?)```", page, re.DOTALL)
    env = {**os.environ, "PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    site = tmp_path / "site"
    found = subprocess.check_output(["sh", "-c", search], cwd=site, env=env, text=True).split()
    assert {site / name for name in found} == {tmp_path / name for name in USES}
