"""The settings of a worker for `django.tasks`."""

import os

from support.worker_jobs import Options


def tasks_of(options):
    queues = ["default", *(f"queue{number}" for number in range(1, options.queues))]
    own = {"URL": options.url, "RETRIES": options.retries, "RETRY_DELAY": options.retry_delay_s}
    own["TIME_LIMIT"] = options.time_limit_s
    own["SCHEDULES"] = options.schedules("support.worker_apps.django_app.count")
    own |= {} if options.has_results else {"RESULT_TTL": 0}
    backend = "coterie.clients.contrib.django_tasks.CoterieBackend"
    return {"default": {"BACKEND": backend, "QUEUES": queues, "OPTIONS": own}}


INSTALLED_APPS = ["coterie.clients.contrib.django_tasks"]
TASKS = tasks_of(Options.of_worker() if "APP_OPTIONS" in os.environ else Options("coterie://"))
