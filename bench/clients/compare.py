"""Runs each phase of each driver against a fresh server, and prints a table.

A driver takes the arguments SYSTEM ADDRESS PHASE SECONDS, and prints one line of JSON. The phases:

schedule  64 concurrent callers each add one job at a time, with a delay of an hour.
process   One worker process with a concurrency of 100 runs a backlog of empty jobs.
lateness  A running worker receives 100 jobs per second, each due a second after it was added.
"""

import argparse
import json
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from almanac import Almanac

# Each row has a name, a title, the language of its driver, and the driver's name for the system.
ROWS = [
    ("bullmq", "BullMQ on Redis", "node", "bullmq"),
    ("typescript", "Almanac, TypeScript", "node", "almanac"),
    ("celery", "Celery on Redis", "python", "celery"),
    ("blocking", "Almanac, Python with threads", "python", "almanac"),
    ("asyncio", "Almanac, Python with asyncio", "python", "almanac-asyncio"),
]


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [listener.getsockname()[1] for listener in listeners]


@contextmanager
def server(system: str) -> Iterator[str]:
    """Run the system's server, which fsyncs every write, and yield its address."""
    port, grpc, peer = free_ports(3)
    address, is_almanac = f"127.0.0.1:{port}", system.startswith("almanac")
    with tempfile.TemporaryDirectory() as data, tempfile.TemporaryFile("w+") as log:
        if is_almanac:
            command = ["almanac", "start", f"--data-dir={data}", f"--http={address}"]
            command += [f"--listen=127.0.0.1:{grpc}", f"--peer=127.0.0.1:{peer}"]
        else:
            command = ["redis-server", "--dir", data, "--bind", "127.0.0.1", "--port", str(port)]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        with subprocess.Popen(command, stdout=log, stderr=log) as process:
            try:
                while not listening(port):
                    if process.poll() is not None:
                        log.seek(0)
                        raise RuntimeError(f"{command[0]} did not start: {log.read()}")
                    time.sleep(0.05)
                if is_almanac:
                    with Almanac(address) as almanac:
                        almanac.create_topic("bench")
                yield address
            finally:
                process.kill()


def listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def measure(driver: list[str], system: str, phase: str, seconds: int) -> Any:
    with server(system) as address:
        output = subprocess.check_output([*driver, system, address, phase, str(seconds)], timeout=120 + 10 * seconds)
    return json.loads(output.splitlines()[-1])


def main() -> None:
    names = [name for name, *_ in ROWS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("node_driver", help="the path of the installed driver.mjs")
    parser.add_argument("--seconds", type=int, default=5, help="the length of each phase")
    parser.add_argument("--only", type=lambda text: text.split(","), default=names, help=f"some of {','.join(names)}")
    options = parser.parse_args()
    if unknown := set(options.only) - set(names):
        parser.error(f"unknown systems: {', '.join(sorted(unknown))}")
    drivers = {
        "node": ["node", options.node_driver],
        "python": [sys.executable, str(Path(__file__).with_name("driver.py"))],
    }

    print("| system | jobs scheduled/s | jobs processed/s | median lateness | p99 lateness |\n|---|--:|--:|--:|--:|")
    for name, title, language, system in ROWS:
        if name in options.only:
            scheduled, processed, late = (
                measure(drivers[language], system, phase, options.seconds)
                for phase in ("schedule", "process", "lateness")
            )
            rates = [f"{result['jobs'] / result['seconds']:,.0f}" for result in (scheduled, processed)]
            percentiles = statistics.quantiles(late["lateness_ms"], n=100, method="inclusive")
            print(
                f"| {title} | {' | '.join(rates)} | {percentiles[49]:.1f} ms | {percentiles[98]:.1f} ms |", flush=True
            )


if __name__ == "__main__":
    main()
