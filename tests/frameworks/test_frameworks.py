"""The frameworks' own tests, and a Wagtail site, pass on coterie.

Each program in `suites/` adapts one framework's tests. `SUITE_OPTIONS='-k chord'` passes options to
it. Before you raise a version here, read its new tests for addresses of servers.
"""

import json
import os
import shlex
import sys
from pathlib import Path

import pytest

from support.database_servers import mysql, postgresql
from support.environments import Environment, from_conda_forge

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3_600)]

CELERY, DRAMATIQ, TASKIQ, DJANGO = "5.7.0", "2.2.1", "0.13.0", "6.1.4"
SUITES = Path(__file__).with_name("suites")
OPTIONS = shlex.split(os.environ.get("SUITE_OPTIONS", ""))


def run_suite(environment, name, folder):
    path = f"{SUITES}{os.pathsep}{SUITES.parents[1]}"
    environment.run("python", "-m", name, *OPTIONS, cwd=folder, PYTHONPATH=path)


@pytest.fixture
def environment(tmp_path):
    environment = Environment(tmp_path)
    environment.install("-e", ".", "pytest>=9", "pytest-timeout")
    return environment


@pytest.fixture(scope="module")
def django_6(tmp_path_factory):
    """Django 6 needs Python 3.12."""
    directory, python = tmp_path_factory.mktemp("django"), sys.executable
    if sys.version_info < (3, 12):
        python = from_conda_forge(directory / "python", "python=3.12") / "python"
    environment = Environment(directory, python)
    environment.install("-e", ".[test]", f"django=={DJANGO}")
    return environment


def test_celerys_integration_tests(environment):
    """With the option `--on-redis`, the excluded tests run on Redis instead, as a control."""
    # Without pytest-celery, which drives Docker, and pytest-rerunfailures, which would hide faults.
    # Without tblib, a pool process stops forwarding its log at the first traceback.
    environment.install(f"celery[auth,django,pydantic,redis,sqlalchemy,tblib]=={CELERY}", "psutil")
    run_suite(environment, "celery_suite", environment.source_of("celery", CELERY))


def test_dramatiqs_tests(environment):
    environment.install(f"dramatiq[rabbitmq,watch]=={DRAMATIQ}")
    run_suite(environment, "dramatiq_suite", environment.source_of("dramatiq", DRAMATIQ))


def test_taskiqs_tests(environment):
    environment.install(f"taskiq=={TASKIQ}", "freezegun")
    run_suite(environment, "taskiq_suite", environment.source_of("taskiq", TASKIQ))


def test_djangos_tests_of_tasks(django_6):
    run_suite(django_6, "django_suite", django_6.source_of("django", DJANGO) / "tests")


def test_our_tests_of_tasks_on_django_6(django_6):
    """On Python 3.11, the other parts run them on Django 5.2 with the package django-tasks."""
    django_6.run(
        *("pytest", "-m", "slow or not slow", "-k", "django", "--numprocesses=0", *OPTIONS),
        "tests/adapters/django_tasks",
        "tests/contract/clients/contrib/django_tasks",
        "tests/contract/clients/contrib/_shared/workers",
    )


@pytest.mark.parametrize("vendor", ["postgresql", "mysql"])
def test_the_outbox_on_a_database_server(django_6, tmp_path, vendor):
    django_6.install("psycopg[binary]", "django-tenants", "pymysql")
    is_mysql = vendor == "mysql"
    server = (
        mysql(from_conda_forge(tmp_path / vendor, "mysql-server")) if is_mysql else postgresql()
    )
    with server as database:
        django_6.run(
            *("pytest", "--numprocesses=0", "-k", "not tenants" if is_mysql else "", *OPTIONS),
            "tests/adapters/django_tasks/test_django_outbox.py",
            "tests/adapters/django_tasks/test_django_release.py",
            SUITES / "django_servers.py",
            TASKS_DATABASE=json.dumps(database),
        )


def test_a_wagtail_site_finds_every_page_after_faults(django_6):
    django_6.install("wagtail", "django-tasks-db", "psycopg[binary]")
    django_6.run("python", SUITES / "wagtail_site.py", *OPTIONS, PYTHONPATH=SUITES.parents[1])
