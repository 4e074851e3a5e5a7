"""Serves the files in `static/`. They hold no data, so they need no token."""

from __future__ import annotations

from importlib.resources import files

from ..http.errors import HttpError
from ..http.openapi import parameter
from ..http.routing import Request, Response, route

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
NAME = parameter("name", "the file's name", enum=sorted(FILES))


class Files:
    @route("GET /", "text/html")
    async def index(self, request: Request) -> Response:
        """The dashboard."""
        return _file("index.html")

    @route("GET /static/{name}", " ".join(TYPES.values()), NAME, errors=[404])
    async def static(self, request: Request) -> Response:
        """A file of the dashboard."""
        return _file(request.target.rest)


def _file(name: str | None) -> Response:
    if name not in FILES:
        raise HttpError(404, "NotFound", "no such file; the dashboard is at /")
    content, kind = FILES[name]
    headers = {
        "Content-Type": f"{kind}; charset=utf-8",
        "Content-Security-Policy": POLICY,
        "Referrer-Policy": "no-referrer",
    }
    return Response(content, headers=headers)
