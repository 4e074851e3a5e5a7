"""Runs seeded programs side by side: `random_programs.py ENDPOINTS NAME SEED STYLE...`.

A program nests a message, a permit and some locks, and may fail or be cancelled. It uses only the
public API, so it also runs on a release. The seed fixes the programs, but not their interleaving.
Prints what happened as JSON.
"""

import sys

if "greenlet" in sys.argv:
    import gevent.monkey

    gevent.monkey.patch_all()

import asyncio
import json
import random
import threading
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager
from contextvars import copy_context

import coterie

ENDPOINTS, PREFIX, SEED, *STYLES = sys.argv[1:]
WORKERS, PROGRAMS, PERMITS = 8, 8, 3
STUCK_S = 30
CONTEXT_TELLS = "bare_pool" not in STYLES

mutex = threading.Lock()
inside = defaultdict(list)
owners = {}
counts, violations = Counter(), []


class Failed(Exception):
    pass


class Program:
    def __init__(self, source, style, is_ordered):
        self.style, self.is_ordered = style, is_ordered
        self.round_trips = int(source.random() * 3)
        self.fails = source.random() < 0.15
        self.cancel_s = source.random() * 0.05 if source.random() < 0.25 else None
        self.reuses_objects = source.random() < 0.5
        self.grants, self.requested = [], set()
        # Blocks that run in separate contexts are not known to nest, so they must keep the order.
        is_known = "pool" not in style and style != "child_task"
        names = source.sample("abc", source.randint(1, 3) if is_known or is_ordered else 1)
        self.steps = [(kind, kind) for kind in ("message", "permit") if source.random() < 0.3]
        for name in sorted(names) if is_ordered else names:
            kind = source.choice(["lock", "shared", "rlock" if CONTEXT_TELLS else "lock"])
            self.steps += [(kind, name)] * (2 if kind == "rlock" and is_known else 1)

    def primitive(self, client, objects, step):
        kind, name = step[0], f"{PREFIX}/{step[1]}"
        self.requested.add(name)
        if kind == "permit":
            return client.bounded_semaphore(name, PERMITS)
        lock = client.rlock(name) if kind == "rlock" else client.lock(name, shared=kind == "shared")
        return objects.setdefault(step, lock) if self.reuses_objects else lock

    @contextmanager
    def exclusion(self, step, held):
        """Check that nobody else is inside, and that a grant lasts as long as its block."""
        kind, name = step[0], getattr(held, "id", step[1])
        is_grant = isinstance(held, coterie.Grant)
        with mutex:
            others = [mode for program, mode in inside[name] if program is not self]
            limit = PERMITS if kind == "permit" else 1
            if len(others) >= limit and {kind, *others} != {"shared"}:
                violations.append(f"exclusion: {self.style} took {step} beside {others}")
            inside[name].append((self, kind))
            counts[kind] += 1
            if is_grant:
                owners[held.number] = self
                self.grants.append(held)
        try:
            yield
        finally:
            with mutex:
                inside[name].remove((self, kind))
            if is_grant:
                held.ensure_held()

    def is_real(self, deadlock):
        """It holds a lock, and each program in the cycle has requested the lock of its edge."""
        edges = [edge for edge in deadlock.cycle if "/wait-" not in edge[2]]  # not an old proxy
        known = [(owners[one], edge[2]) for edge in edges for one in edge[:2] if one in owners]
        is_possible = self.grants and not self.is_ordered
        return is_possible and all(name in program.requested for program, name in known)

    @contextmanager
    def outcome(self):
        try:
            yield
        except coterie.Deadlock as deadlock:
            counts["deadlock"] += 1
            if CONTEXT_TELLS and not self.is_real(deadlock):
                violations.append(f"false deadlock: {self.style} {self.steps} {deadlock.cycle}")
        except (Failed, TimeoutError):
            counts["abandoned"] += 1
        except Exception as error:
            violations.append(f"error: {self.style} {self.steps} {error!r}")


class Threads:
    """Each style is a method that runs a program's steps."""

    def __init__(self, client):
        self.client, self.objects, self.executor = client, {}, ThreadPoolExecutor(WORKERS)
        self.jobs = client.queue(PREFIX)

    def run(self, programs):
        for program in programs:
            with program.outcome():
                getattr(self, program.style)(program, program.steps)

    def open(self, program, step):
        if step[0] == "message":
            self.jobs.put(b"")
            return self.jobs.get()
        return program.primitive(self.client, self.objects, step)

    def work(self, program):
        for _ in range(program.round_trips):
            self.client.locks(PREFIX)
        if program.fails:
            raise Failed

    def thread(self, program, steps):
        if not steps:
            return self.work(program)
        with self.open(program, steps[0]) as held, program.exclusion(steps[0], held):
            try:
                self.thread(program, steps[1:])
            finally:
                self.client.locks(PREFIX)  # a victim undoes its work

    def greenlet(self, program, steps):
        with gevent.Timeout(program.cancel_s, False):
            self.thread(program, steps)

    def stack(self, program, steps):
        with ExitStack() as stack:
            for step in steps:
                held = stack.enter_context(self.open(program, step))
                stack.enter_context(program.exclusion(step, held))
            self.work(program)

    def block(self, program, step):
        with self.open(program, step) as held, program.exclusion(step, held):
            yield

    def generator(self, program, steps, call=lambda function, *args: function(*args)):
        with ExitStack() as stack:
            for step in steps:
                block = self.block(program, step)
                call(next, block)
                stack.callback(call, *([block.close] if program.cancel_s else [list, block]))
            self.work(program)

    def pool(self, program, steps):
        """As FastAPI runs a dependency: each part on any thread, in a copy of the context."""
        submit = self.executor.submit
        self.generator(program, steps, lambda *call: submit(copy_context().run, *call).result())

    def bare_pool(self, program, steps):
        self.generator(program, steps, lambda *call: self.executor.submit(*call).result())


class Tasks:
    def __init__(self, client):
        self.client, self.objects, self.jobs = client, {}, client.queue(PREFIX)

    async def run(self, programs):
        for program in programs:
            with program.outcome():
                async with asyncio.timeout(program.cancel_s):
                    await self.nest(program, program.steps)

    async def nest(self, program, steps):
        if not steps:
            if program.fails:
                raise Failed
            return
        if steps[0][0] == "message":
            await self.jobs.put(b"")
            block = await self.jobs.get()
        else:
            block = program.primitive(self.client, self.objects, steps[0])
        async with AsyncExitStack() as stack:
            stack.enter_context(program.exclusion(steps[0], await stack.enter_async_context(block)))
            stack.push_async_callback(self.client.locks, PREFIX)
            inner = self.nest(program, steps[1:])
            await (asyncio.create_task(inner) if program.style == "child_task" else inner)


def wait_for(condition, violation):
    deadline = time.monotonic() + STUCK_S
    while not violations and not condition():
        if time.monotonic() > deadline:
            violations.append(violation)
        time.sleep(0.01)


def has_all_permits(client):
    permits = client.bounded_semaphore(f"{PREFIX}/permit", PERMITS)
    taken = sum(permits.acquire(False) for _ in range(PERMITS))
    if taken:
        permits.release(taken)
    return taken == PERMITS


def run_round(client, source, is_ordered):
    styles = (STYLES * WORKERS)[:WORKERS]
    workers = [[Program(source, style, is_ordered) for _ in range(PROGRAMS)] for style in styles]
    of_tasks = [programs for programs in workers if "task" in programs[0].style]
    threads, tasks_done, checked = Threads(client), threading.Event(), threading.Event()

    async def run_tasks():
        async with coterie.AsyncClient(ENDPOINTS) as other:
            await asyncio.gather(*map(Tasks(other).run, of_tasks))
            tasks_done.set()
            await asyncio.to_thread(checked.wait)  # closing would release what is left

    def start(function, argument):
        thread = threading.Thread(target=function, args=(argument,), daemon=True)
        thread.start()
        return thread

    running = [start(threads.run, programs) for programs in workers if programs not in of_tasks]
    loop = start(asyncio.run, run_tasks()) if of_tasks else tasks_done.set()
    wait_for(lambda: tasks_done.is_set() and not any(t.is_alive() for t in running), "stuck")
    wait_for(lambda: not client.locks(PREFIX), "a lock stays held")
    wait_for(lambda: has_all_permits(client), "a permit stays held")
    wait_for(lambda: not threads.jobs.stats()["leased"], "a message stays leased")
    checked.set()
    if loop and not violations:
        loop.join()


with coterie.Client(ENDPOINTS) as main:
    seeded = random.Random(SEED)
    for ordered in (True, False):
        if not violations:
            run_round(main, seeded, ordered)
    print(json.dumps({"violations": violations, "counts": counts}), flush=True)
