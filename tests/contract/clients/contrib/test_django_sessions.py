"""The warning about sessions in a volatile cache. Django's settings need a process of their own."""

import pytest

from support.processes import ended, user_program

SITE = """
import django
from django.conf import settings
from django.core import checks
from django.core.cache import caches

ENGINES = "django.contrib.sessions.backends."
ours = {"BACKEND": "coterie.clients.contrib.django.CoterieCache"}
other = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}
settings.configure(
    CACHES={"default": ours, "durable": {**ours, "OPTIONS": {"DURABLE": True}}, "other": other},
    SESSION_ENGINE=ENGINES + "cache",
    INSTALLED_APPS=["coterie.clients.contrib.django"],
    SILENCED_SYSTEM_CHECKS=%r,
)
django.setup()
from django.contrib.sessions.backends import cache

class SessionStore(cache.SessionStore):
    pass

for engine in (ENGINES + "cache", ENGINES + "cached_db", ENGINES + "db", "__main__", "missing"):
    for alias in (*settings.CACHES, "missing"):
        settings.SESSION_ENGINE, settings.SESSION_CACHE_ALIAS = engine, alias
        for warning in checks.run_checks(tags=["caches"]):
            print(warning.id, engine.removeprefix(ENGINES), alias)
        caches.create_connection("default")
"""


def test_only_volatile_sessions_fail_the_check_and_are_logged_once(cluster):
    code, output, log = ended(user_program(cluster.endpoints, SITE % []))
    assert (code, output) == (0, "coterie.W001 cache default\ncoterie.W001 __main__ default\n"), log
    [line] = log.splitlines()
    assert "volatile cache 'default'" in line and "DURABLE" in line


def test_silencing_the_check_silences_the_log(cluster):
    code, _, log = ended(user_program(cluster.endpoints, SITE % ["coterie.W001"]))
    assert (code, log) == (0, "")


ONLY_CACHES = """
from django.conf import settings
from django.core.management import execute_from_command_line
from django.core.management.commands import runserver

settings.configure(
    CACHES={"default": {"BACKEND": "coterie.clients.contrib.django.CoterieCache"}},
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    DEBUG=True,
)
runserver.run = lambda *args, **options: None
execute_from_command_line(["manage.py", *%r.split()])
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["check", "check --deploy", "runserver --noreload"])
def test_djangos_commands_warn_a_site_that_changed_only_its_caches(cluster, command):
    """Django lists its checks before one of them imports the backend, so this is the log line."""
    code, _, log = ended(user_program(cluster.endpoints, ONLY_CACHES % command))
    assert (code, log.count("coterie.W001")) == (0, 1), log
