"""A user's program, written against 635a6bf4: `application_8.py write|check ENDPOINTS`.

It uses what came with release 0.7: a near cache with a bound in bytes, and Dramatiq's broker.
"""

import sys

import dramatiq

import coterie
from coterie.clients.contrib.dramatiq import CoterieBroker, CoterieResultBackend

THUMBNAIL = b"pixel " * 500
RESIZE = dramatiq.Message("images", "resize", ("größe.jpg",), {}, {}, "resize-1", 0)


def write(thumbnails, broker, results):
    thumbnails["large"] = THUMBNAIL
    broker.enqueue(RESIZE)
    results.store_result(RESIZE, {"width": 64}, ttl=86_400_000)


def check(thumbnails, broker, results):
    assert thumbnails["large"] == THUMBNAIL
    assert results.get_result(RESIZE) == {"width": 64}
    consumer = broker.consume("images", timeout=30_000)
    message = next(consumer)
    assert (message.actor_name, tuple(message.args)) == ("resize", RESIZE.args)
    consumer.requeue([message])
    consumer.close()


if __name__ == "__main__":
    step, endpoints = sys.argv[1:]
    url = f"coterie://{endpoints.replace('tcp://', '')}/gallery"
    broker = CoterieBroker(url)
    broker.declare_queue("images")
    with coterie.Client(endpoints, name=step, timeout=30) as client:
        thumbnails = client.cache("thumbnails", near=10, near_bytes=1024)
        {"write": write, "check": check}[step](thumbnails, broker, CoterieResultBackend(url))
    broker.close()
