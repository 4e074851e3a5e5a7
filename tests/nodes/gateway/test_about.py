"""The routes about the node keep slow work off its loop."""

import asyncio
import threading

from coterie.nodes.gateway.about import About


def test_the_openapi_document_is_built_once_on_another_thread():
    threads = []

    def build():
        threads.append(threading.current_thread())
        return {"paths": {}}

    async def request_twice():
        about = About(dict, None)
        about.document = build
        return await asyncio.gather(about.openapi(None), about.openapi(None))

    assert [response.content for response in asyncio.run(request_twice())] == [{"paths": {}}] * 2
    (thread,) = threads
    assert thread is not threading.current_thread()
