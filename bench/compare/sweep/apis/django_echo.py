"""The task for `django.tasks`. Defining it needs the settings, and a worker imports it by name."""

from .....clients.contrib.django_tasks.api import tasks


@tasks.task  # type: ignore[untyped-decorator]
def echo(text: str) -> str:
    return text
