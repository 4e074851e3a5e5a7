"""A Django site that shows a Celery task's progress over WebSockets, on coterie alone."""

import os
import time
import uuid

from asgiref.sync import async_to_sync
from celery import Celery
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import get_channel_layer
from channels.routing import ProtocolTypeRouter, URLRouter
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.cache import cache
from django.http import HttpResponse, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

import coterie.clients.contrib.celery  # noqa: F401  (registers coterie://)

ENDPOINTS = os.environ.get("COTERIE_ENDPOINTS", "tcp://127.0.0.1:7001")
URL = "coterie://" + ENDPOINTS.replace("tcp://", "")

settings.configure(
    SECRET_KEY="only for this example",
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    ROOT_URLCONF=__name__,
    CACHES={
        "default": {
            "BACKEND": "coterie.clients.contrib.django.CoterieCache",
            "LOCATION": ENDPOINTS.split(","),
            "OPTIONS": {"DURABLE": True, "NEAR": 0},
        },
    },
    CHANNEL_LAYERS={
        "default": {
            "BACKEND": "coterie.clients.contrib.channels.ChannelLayer",
            "CONFIG": {"hosts": [URL]},
        },
    },
)
app = Celery("progress", broker=URL)

PAGE = """<!doctype html><title>Progress</title><progress max="100" value="0"></progress><script>
fetch("/jobs", {method: "POST"}).then(response => response.json()).then(({job}) => {
  new WebSocket(`ws://${location.host}/jobs/${job}`).onmessage = event => {
    document.querySelector("progress").value = JSON.parse(event.data).percent;
  };
});
</script>"""


@app.task(acks_late=True)
def work(job):
    for percent in range(1, 101):
        time.sleep(0.05)
        cache.set(job, percent)  # for those who connect later
        async_to_sync(get_channel_layer().group_send)(job, {"type": "report", "percent": percent})


@require_POST
def start(request):
    job = str(uuid.uuid4())
    work.delay(job)
    return JsonResponse({"job": job})


class Progress(AsyncJsonWebsocketConsumer):
    async def connect(self):
        self.job = str(self.scope["url_route"]["kwargs"]["job"])
        self.percent = -1
        # Join first, so that no report falls between the cached one and the next.
        await self.channel_layer.group_add(self.job, self.channel_name)
        await self.accept()
        await self.report({"percent": await cache.aget(self.job, 0)})

    async def disconnect(self, code):
        await self.channel_layer.group_discard(self.job, self.channel_name)

    async def report(self, event):
        if event["percent"] > self.percent:
            self.percent = event["percent"]
            await self.send_json({"percent": self.percent})


urlpatterns = [path("", lambda request: HttpResponse(PAGE)), path("jobs", start)]
application = ProtocolTypeRouter(
    {
        "http": get_asgi_application(),
        "websocket": URLRouter([path("jobs/<uuid:job>", Progress.as_asgi())]),
    }
)
