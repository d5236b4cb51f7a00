"""The client must not disturb the process that it runs in."""

import asyncio
import subprocess
import sys

import pytest

from almanac import AsyncAlmanac

PRELUDE = """
import asyncio, os, signal, sys, threading, time
from almanac import Almanac, AsyncAlmanac
endpoint, topic = sys.argv[1:]
"""

EXITS_DURING_A_JOB = """
started = threading.Event()
Almanac(endpoint).start_worker(topic, "g", lambda _: (started.set(), time.sleep(0.3)))
started.wait()
"""

LOOP_ENDS_AFTER_A_JOB = """
async def main():
    done = asyncio.Event()
    AsyncAlmanac(endpoint).start_worker(topic, "g", lambda _: done.set())
    await done.wait()
asyncio.run(main())
"""

HOST_HANDLES_SIGTERM = """
received = []
signal.signal(signal.SIGTERM, lambda *_: received.append(1))
asyncio.run(AsyncAlmanac(endpoint).work(topic, "g", lambda _: [signal.raise_signal(signal.SIGTERM) for _ in "12"]))
assert received == [1, 1]
"""

HOST_EXITS_ON_SIGTERM = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
async def handle(_):
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.sleep(0.3)
asyncio.run(AsyncAlmanac(endpoint).work(topic, "g", handle))
sys.exit(1)
"""

# A signal that another thread receives does not interrupt the main thread's wait.
SIGTERM_REACHES_ANOTHER_THREAD = """
Almanac(endpoint).work(topic, "g", lambda _: (time.sleep(0.5), signal.raise_signal(signal.SIGTERM)))
"""

LATE_PATCH = """
import gevent.monkey; gevent.monkey.patch_all()
Almanac(endpoint).transaction(lambda tx: tx.get(topic))
"""

GEVENT = """
loops, done = [], threading.Event()
with Almanac(endpoint).start_worker(topic, "g", lambda _: (loops.append(asyncio._get_running_loop()), done.set())):
    done.wait()
    asyncio.run(asyncio.sleep(0.01))
assert loops == [None]
assert sys.get_asyncgen_hooks() == (None, None)
"""

SCRIPTS = {
    "exit": PRELUDE + EXITS_DURING_A_JOB,
    "loop": PRELUDE + LOOP_ENDS_AFTER_A_JOB,
    "sigterm": PRELUDE + HOST_HANDLES_SIGTERM,
    "sigterm and exit": PRELUDE + HOST_EXITS_ON_SIGTERM,
    "sigterm on another thread": PRELUDE + SIGTERM_REACHES_ANOTHER_THREAD,
    "gevent after the import": PRELUDE + LATE_PATCH + GEVENT,
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()" + PRELUDE + GEVENT,
}


@pytest.mark.parametrize("script", SCRIPTS)
def test_host_ends_normally_and_its_job_is_acked(node, almanac, topic, script):
    ref = almanac.publish(topic).ref
    subprocess.run([sys.executable, "-c", SCRIPTS[script], node.endpoint, topic], check=True, timeout=60)
    assert almanac.get_event(topic, ref).groups["g"] == "acked"


def test_exit_in_an_async_handler_fails_only_its_job(node, almanac, topic):
    almanac.create_group(topic, "g", max_attempts=1)
    ref = almanac.publish(topic).ref

    async def main():
        ran = asyncio.Event()
        async with AsyncAlmanac(node.endpoint) as client:
            client.start_worker(topic, "g", lambda _: (ran.set(), sys.exit(1)))
            await ran.wait()

    asyncio.run(main())
    assert almanac.get_event(topic, ref).groups["g"] == "dead"
