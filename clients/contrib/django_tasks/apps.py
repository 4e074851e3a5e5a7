"""The app's configuration."""

from django.apps import AppConfig  # type: ignore[import-untyped]


class CoterieTasksConfig(AppConfig):  # type: ignore[misc]
    name = "coterie.clients.contrib.django_tasks"
    label = "coterie_tasks"  # The default is that of the package django-tasks.
    verbose_name = "coterie tasks"
