import subprocess
import sys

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
