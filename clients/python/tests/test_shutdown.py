import asyncio
import subprocess
import sys

import pytest

from almanac import AlmanacError, AsyncAlmanac

PRELUDE = """
import atexit, sys, threading, time
from almanac import Almanac
almanac, topic = Almanac("localhost:" + sys.argv[1]), sys.argv[2]
"""

WORKS_AFTER_MAIN = """
def run():
    threading.main_thread().join()
    almanac.publish(topic)
    almanac.work(topic, "g", lambda _: (print("done"), almanac.close()))
threading.Thread(target=run).start()
"""

PUBLISHES_AT_EXIT = """
atexit.register(lambda: almanac.publish(topic) and print("done"))
"""

EXITS_DURING_A_JOB = """
started, exiting = threading.Event(), threading.Event()
atexit.register(exiting.set)
almanac.publish(topic)
almanac.start_worker(topic, "g", lambda _: (started.set(), exiting.wait(), time.sleep(0.2), print("done")))
started.wait()
"""


@pytest.mark.parametrize(
    "script", [WORKS_AFTER_MAIN, PUBLISHES_AT_EXIT, EXITS_DURING_A_JOB], ids=["thread", "atexit", "job"]
)
def test_client_outlasts_the_main_thread(node, topic, script):
    command = [sys.executable, "-c", PRELUDE + script, node.endpoint.rpartition(":")[2], topic]
    assert subprocess.check_output(command, text=True, timeout=60) == "done\n"


def test_closing_client_starts_no_worker(node, topic):
    async def main():
        almanac = AsyncAlmanac(node.endpoint)
        almanac.start_worker(topic, "g", print)
        closed = asyncio.create_task(almanac.close())
        await asyncio.sleep(0)
        with pytest.raises(AlmanacError, match=r"^closed"):
            almanac.start_worker(topic, "g", print)
        await closed

    asyncio.run(main())
