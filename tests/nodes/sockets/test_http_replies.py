"""A `Reply` says the same as aiohttp's own response."""

import asyncio
import re
from functools import partial
from itertools import product
from unittest.mock import Mock

import pytest
from aiohttp import HttpVersion11, web

from coterie.nodes.gateway.http.replies import HEADERS, Reply

from support.processes import DEADLINE_S

LAST = "GET / HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n"


def standard(body, status, headers):
    return web.Response(body=body, status=status, headers={**HEADERS, **headers})


class Bypassed(Reply):
    """As if aiohttp sent it in its own way."""

    prepare = web.Response.prepare


async def exchange(kind, request, status, body, headers):
    """Return the lines of the responses to `request` and, if the connection lasts, to another."""

    async def handle(_):
        response = kind(body, status, headers)
        if status == 408:
            response.force_close()
        return response

    loop = asyncio.get_running_loop()
    async with await loop.create_server(web.Server(handle), "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writer.write(request.encode())
        received = await asyncio.wait_for(reader.read(), DEADLINE_S)
        writer.close()
    undated = re.sub(rb"Date: \w{3}, \d\d \w{3} \d{4} [\d:]{8} GMT", b"Date", received)
    return [sorted(part.split(b"\r\n")) for part in undated.split(b"\r\n\r\n")]


@pytest.mark.parametrize(
    "content",
    [
        (200, b"100 %b", {}),
        (201, b"x", {"Content-Type": "text/plain", "X-Name": "été %d"}),
        (204, b"", {}),
        (304, b"", {"ETag": '"1"'}),
        (408, b"{}", {}),
    ],
)
@pytest.mark.parametrize("kind", [Reply, Bypassed])
def test_it_matches_the_standard_response(kind, content):
    endings = (
        "1.0\r\n\r\n",
        f"1.0\r\nConnection: keep-alive\r\n\r\n{LAST}",
        f"1.1\r\nHost: h\r\n\r\n{LAST}",
    )
    for method, ending in product(("GET", "HEAD"), endings):
        request = f"{method} / HTTP/{ending}"
        ours, theirs = (asyncio.run(exchange(k, request, *content)) for k in (kind, standard))
        assert ours == theirs


@pytest.mark.parametrize("kind", [Reply, Bypassed])
def test_it_confirms_each_response_once(kind):
    confirm = Mock()
    asyncio.run(exchange(partial(kind, confirm=confirm), LAST, 200, b"x", {}))
    confirm.assert_called_once_with(True)


@pytest.mark.parametrize("headers", [{"A": "b\r\nC: d"}, {"A\n": "b"}, {"A": "\0"}])
def test_a_header_cannot_add_lines(headers):
    with pytest.raises(ValueError, match="control character"):
        Reply(b"", 200, headers)


@pytest.mark.parametrize("closing", [(False, False), (False, True), (True, True)])
def test_it_confirms_only_what_it_wrote_to_an_open_connection(closing):
    request, confirm = Mock(version=HttpVersion11), Mock()
    request.transport.is_closing.side_effect = closing
    request.transport.get_write_buffer_size.return_value = 0
    try:
        asyncio.run(Reply(b"", 200, {}, confirm).prepare(request))
    except ConnectionResetError:
        request.transport.write.assert_not_called()
    confirm.assert_called_once_with(not any(closing))
