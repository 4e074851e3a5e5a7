"""Requests that wait for one call end independently, and leave no timer."""

import asyncio

from coterie.nodes.gateway.outcome import Outcome, Timeouts

from support.processes import DEADLINE_S


def test_each_wait_ends_on_its_own():
    timeouts = Timeouts()
    outcome = Outcome(timeouts)

    async def run():
        gone, short, *long = [
            asyncio.create_task(outcome.wait(seconds)) for seconds in (0.02, 0.02, 600, 600, None)
        ]
        await asyncio.sleep(0)
        gone.cancel()
        assert await short is False
        assert not any(task.done() for task in long)
        long.pop(0).cancel()
        outcome.set_result(7)
        assert await asyncio.gather(*long, outcome.wait(None)) == [True] * 3
        assert outcome.result == 7 and not timeouts._ticks and not outcome._waiters

    asyncio.run(asyncio.wait_for(run(), DEADLINE_S))
