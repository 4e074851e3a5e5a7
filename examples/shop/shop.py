"""A Django site and its Celery worker, with only coterie behind them."""

import os
import time

from celery import Celery
from django.conf import settings
from django.core.cache import cache, caches
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.cache import cache_page
from django.views.decorators.http import require_http_methods

import coterie.clients.contrib.celery  # noqa: F401  (registers coterie://)

ENDPOINTS = os.environ.get("COTERIE_ENDPOINTS", "tcp://127.0.0.1:7001")
CACHE = {"BACKEND": "coterie.clients.contrib.django.CoterieCache", "LOCATION": ENDPOINTS.split(",")}
URL = "coterie://" + ENDPOINTS.replace("tcp://", "")

settings.configure(
    SECRET_KEY="only for this example",
    ALLOWED_HOSTS=["127.0.0.1", "localhost"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    CACHES={"default": CACHE, "durable": {**CACHE, "OPTIONS": {"DURABLE": True}}},
    SESSION_ENGINE="django.contrib.sessions.backends.cache",
    SESSION_CACHE_ALIAS="durable",
)
application = get_wsgi_application()
app = Celery("shop", broker=URL, backend=URL)


@app.task(bind=True, acks_late=True)
def reserve(task):
    """Sell one of three tickets. A redelivered task gets the ticket it already has."""
    store = caches["durable"]
    with store.lock("tickets"):
        sold = store.get("sold", [])
        if task.request.id not in sold:
            if len(sold) == 3:
                return "sold out"
            sold.append(task.request.id)
            store.set("sold", sold, timeout=None)
        return f"ticket {sold.index(task.request.id) + 1}"


@cache_page(600)
def home(request):
    return JsonResponse({"rendered_at": time.time()})


@require_http_methods(["GET", "PUT"])
def banner(request):
    if request.method == "PUT":
        cache.set("banner", request.body.decode(errors="replace"))
    return JsonResponse({"banner": cache.get("banner"), "worker": os.getpid()})


@require_http_methods(["GET", "POST"])
def orders(request):
    ids = request.session.get("orders", [])
    if request.method == "POST":
        ids = request.session["orders"] = [*ids, reserve.delay().id]
    return JsonResponse({"orders": [reserve.AsyncResult(one).result for one in ids]})


urlpatterns = [path("", home), path("banner", banner), path("orders", orders)]
