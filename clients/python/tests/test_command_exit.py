import subprocess
import sys

import pytest

TIMEOUT = 120

APP = """
import threading
from concurrent.futures import ThreadPoolExecutor
from almanac import Almanac
almanac = Almanac({endpoint!r})
@almanac.queue({name!r}).task(timeout=0.1)
def hang():
    ThreadPoolExecutor().submit(threading.Event().wait).result()
hang.enqueue()
"""


def test_stuck_worker_exits_although_a_thread_pool_hangs(node, name, tmp_path):
    (tmp_path / "app.py").write_text(APP.format(endpoint=node.endpoint, name=name))
    command = [sys.executable, "-m", "almanac", "worker", "app", "--concurrency", "1"]
    worker = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=TIMEOUT, check=False)
    assert worker.returncode == 1
    assert b"worker_stuck" in worker.stderr


LONG_JOBS = {
    "blocking": """
import time
from almanac import Almanac
almanac = Almanac({endpoint!r})
@almanac.queue({name!r}).task()
def long():
    print("began", flush=True)
    while True:
        almanac.current_job().raise_if_lost()
        time.sleep(0.01)
""",
    "asyncio": """
import asyncio
from almanac import AsyncAlmanac
almanac = AsyncAlmanac({endpoint!r})
@almanac.queue({name!r}).task()
async def long():
    print("began", flush=True)
    await asyncio.Event().wait()
""",
}


@pytest.mark.parametrize("processes", [[], ["--processes", "1"]])
@pytest.mark.parametrize("client", LONG_JOBS)
def test_stop_timeout_returns_a_long_job_without_a_failure(node, almanac, name, tmp_path, client, processes):
    (tmp_path / "app.py").write_text(LONG_JOBS[client].format(endpoint=node.endpoint, name=name))
    handle = almanac.queue(name).reference("long").enqueue()
    command = [sys.executable, "-m", "almanac", "worker", "app", "--stop-timeout", "0.1s", *processes]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as worker:
        try:
            assert worker.stdout.readline() == b"began\n"
            worker.terminate()
            assert worker.wait(TIMEOUT) == 0
        finally:
            worker.kill()
    info = handle.info()
    assert (info.status, info.failures) == ("ready", 0)
