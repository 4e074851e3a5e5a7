"""Serves the files in `static/`. They hold no data, so they need no token."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.resources import files

from ..errors import HttpError
from ..openapi import parameter, responses
from ..routing import Request, Response, Route

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
TYPES = {"html": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}

# Read at import, which happens off the event loop. No request reaches the file system.
FILES = {
    file.name: (file.read_bytes(), kind)
    for file in (files(__package__) / "static").iterdir()
    if (kind := TYPES.get(file.name.rpartition(".")[2]))
}


def routes() -> Sequence[Route]:
    return [
        Route("GET", "/", _file, {
            "summary": "The dashboard", **responses({200: "text/html"}, 400),
        }, open=True),
        Route("GET", "/static/{name}", _file, {
            "summary": "A file of the dashboard",
            "parameters": [parameter("name", "the file's name", enum=sorted(FILES))],
            **responses({200: " ".join(TYPES.values())}, 400, 404),
        }, open=True),
    ]  # fmt: skip


async def _file(request: Request) -> Response:
    request.parameters()
    name = request.target.rest if request.target.resource else "index.html"
    if name not in FILES:
        raise HttpError(404, "NotFound", "no such file; the dashboard is at /")
    content, kind = FILES[name]
    headers = {
        "Content-Type": f"{kind}; charset=utf-8",
        "Content-Security-Policy": POLICY,
        "Referrer-Policy": "no-referrer",
    }
    return Response(content, headers=headers)
