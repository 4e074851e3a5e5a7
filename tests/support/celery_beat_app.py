"""A Celery site that keeps its schedules in django-celery-beat's tables.

As a program, it runs its argument as Python, with the library's models.
"""

import os
import signal
import sys

import django
from celery import Celery, signals
from django.conf import settings
from django.core.management import call_command

from coterie.clients.contrib.celery.beat import Elected

settings.configure(
    INSTALLED_APPS=["django_celery_beat"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["TEST_DB"]}},
    TIME_ZONE="UTC",
    USE_TZ=True,
)
django.setup()

from django_celery_beat import models, schedulers  # noqa: E402

app = Celery(broker=os.environ["TEST_URL"])
app.conf.result_expires = None
app.conf.beat_max_loop_interval = 0.2


class Scheduler(Elected, schedulers.DatabaseScheduler):
    pass


@signals.after_task_publish.connect
def die_before_the_run_is_recorded(sender, **_):
    if sender == os.environ.get("TEST_DEADLY_TASK"):
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    call_command("migrate", verbosity=0)
    exec(sys.argv[1], vars(models))  # noqa: S102
