"""Reads the tasks of Celery, Dramatiq, taskiq and `django.tasks`, without those frameworks."""
