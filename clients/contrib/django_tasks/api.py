"""Django's task API: `django.tasks` from Django 6, and the package django-tasks before that."""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import Any

import django  # type: ignore[import-untyped]

from .._shared.hooks import require

IS_BACKPORT = django.VERSION < (6, 0)
PACKAGE = "django_tasks" if IS_BACKPORT else "django.tasks"

if find_spec(PACKAGE) is None:
    raise ModuleNotFoundError(
        f"Django {django.__version__} has no django.tasks; run: pip install 'django-tasks>=0.12'",
        name=PACKAGE,
    )

tasks: Any = import_module(PACKAGE)
_base = import_module(f"{PACKAGE}.base")
_exceptions = import_module(f"{PACKAGE}.exceptions")
_signals = import_module(f"{PACKAGE}.signals")
if IS_BACKPORT:  # It registers the system check only as an app, which a site may omit.
    import_module(f"{PACKAGE}.checks")
_suffix = "Error" if IS_BACKPORT else ""

task_backends: Any = tasks.task_backends
BaseTaskBackend: Any = import_module(f"{PACKAGE}.backends.base").BaseTaskBackend
BaseTask: Any = _base.Task
TaskError: Any = _base.TaskError
InvalidTask: Any = getattr(_exceptions, f"InvalidTask{_suffix}")
InvalidTaskBackend: Any = getattr(_exceptions, f"InvalidTaskBackend{_suffix}")
TaskResultDoesNotExist: Any = _exceptions.TaskResultDoesNotExist
task_enqueued: Any = _signals.task_enqueued
task_started: Any = _signals.task_started
task_finished: Any = _signals.task_finished
normalize_json: Any = require(f"{PACKAGE}.base:normalize_json")
