"""Evaluates each line of its input beside a Celery app, and prints the result as JSON."""

import json
import sys

import kombu
from celery import Celery

import coterie.clients.contrib.celery  # noqa: F401

app = Celery(broker=sys.argv[1])
names = {"app": app, "kombu": kombu, "connection": app.connection(), "got": []}
for line in sys.stdin:
    print(json.dumps(eval(line, names), default=repr), flush=True)  # noqa: S307
