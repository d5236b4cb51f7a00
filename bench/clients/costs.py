"""Measures the CPU time of paths that have no rate of their own in the other tables.

Each row has a fresh server. Its driver takes the arguments SYSTEM ADDRESS PHASE SIZE. It prepares
the phase, prints a line, and waits for one. It then does the work, prints one line of JSON, and
stays alive, so that its CPU time can be read. The phases:

scan, list, watch  Read SIZE keys, pending events or past changes, each of 100 bytes.
count, describe    Count SIZE ready jobs, or describe their group. An item is one call.
enqueue            One caller adds SIZE tasks, one at a time.
step, sleep        A workflow runs SIZE steps. In sleep, it sleeps for 30 ms after each.
retry              One call retries SIZE dead jobs.
parent             Eight workflows each await one child, which runs for SIZE to 1.7 times SIZE ms.
"""

import json
import math
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from servers import Server, server

# Each client has a title, the language of its driver, and the driver's name for the system.
COST_CLIENTS = {
    "go": ("Go", "go", "almanac"),
    "typescript": ("TypeScript", "node", "almanac"),
    "blocking": ("Python with threads", "python", "almanac"),
    "bullmq": ("BullMQ", "node", "bullmq"),
    "celery": ("Celery", "python", "celery"),
}
OUR_CLIENTS = ("go", "typescript", "blocking")

# Each path has a title, a phase, a size, and its clients.
PATHS = [
    ("a key of a scan of {size:,}", "scan", 8000, OUR_CLIENTS),
    ("an event of a list of {size:,}", "list", 8000, OUR_CLIENTS),
    ("a watched change", "watch", 8000, OUR_CLIENTS),
    ("counting {size:,} ready jobs", "count", 60_000, ("typescript", "bullmq")),
    ("describing a group with {size:,} ready jobs", "describe", 60_000, ("typescript",)),
    ("one enqueue", "enqueue", 2000, ("blocking", "celery")),
    ("a step", "step", 750, OUR_CLIENTS),
    ("a step and a sleep", "sleep", 100, OUR_CLIENTS),
    ("a job of a retry of {size:,} dead ones", "retry", 10_000, ("typescript", "bullmq")),
]
SHORTEST_CHILD_MS = 10_000

# A call is counted by the first of these metrics, and a stream by the second.
COUNTED_METRICS = {
    "almanac_request_duration_seconds_count": "requests",
    "almanac_streams_ended_total": "requests",
    "almanac_log_sync_seconds_count": "fsyncs",
}


def cpu_seconds(pid: int) -> float:
    """Read the clock that Linux's clock_getcpuclockid returns. /proc has only steps of 10 ms."""
    return time.clock_gettime((~pid << 3) | 2)


def read_counts(system: str, running: Server) -> Counter[str]:
    counts: Counter[str] = Counter()
    if system != "almanac":
        return counts
    connection = HTTPConnection(running.address)
    connection.request("GET", "/metrics")
    for line in connection.getresponse().read().decode().splitlines():
        series, _, value = line.rpartition(" ")
        if column := COUNTED_METRICS.get(series.partition("{")[0]):
            counts[column] += int(float(value))
    connection.close()
    return counts


def measure(node_dir: Path, client: str, phase: str, size: int) -> dict[str, Any]:
    """Return the driver's result, with the CPU seconds of both sides and the node's counts."""
    _, language, system = COST_CLIENTS[client]
    drivers = {
        "go": ["almanac-costs"],
        "node": ["node", str(node_dir / "costs.mjs")],
        "python": [sys.executable, str(Path(__file__).with_name("costs_driver.py"))],
    }
    with server(system, phase) as running:
        address = running.grpc_address if language == "go" else running.address
        command = [*drivers[language], system, address, phase, str(size)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as driver:
            try:
                read_line(driver)
                counts_before = read_counts(system, running)
                server_before, client_before = cpu_seconds(running.pid), cpu_seconds(driver.pid)
                print(file=driver.stdin, flush=True)
                result: dict[str, Any] = json.loads(read_line(driver))
                result["server"] = cpu_seconds(running.pid) - server_before
                result["client"] = cpu_seconds(driver.pid) - client_before
                counts = read_counts(system, running)
                counts.subtract(counts_before)
                return result | counts
            finally:
                driver.kill()


def read_line(driver: subprocess.Popen[str]) -> str:
    assert driver.stdout
    if line := driver.stdout.readline():
        return line
    raise RuntimeError(f"{driver.args!r} has exited with {driver.wait()}")


def format_costs(result: dict[str, Any]) -> str:
    items = result["items"]
    seconds = [result["server"] + result["client"], result["server"], result["client"]]
    cells = [f"{1e6 * part / items:,.1f}" for part in seconds]
    cells += [f"{result[column] / items:.2f}" if column in result else "" for column in ("requests", "fsyncs")]
    return " | ".join(cells)


def print_costs(node_dir: Path, only: Collection[str], scale: float) -> None:
    print("| item | client | CPU time, µs | in the server | in the client | requests | fsyncs |")
    print("|---|---|--:|--:|--:|--:|--:|")
    for title, phase, full_size, clients in PATHS:
        size = math.ceil(full_size * scale)
        for client in clients:
            if client in only:
                costs = format_costs(measure(node_dir, client, phase, size))
                print(f"| {title.format(size=size)} | {COST_CLIENTS[client][0]} | {costs} |", flush=True)
    if "typescript" in only:
        delays = measure(node_dir, "typescript", "parent", math.ceil(SHORTEST_CHILD_MS * scale))["delays_ms"]
        print("\n| a parent continues after its child | mean | longest |\n|---|--:|--:|")
        print(f"| TypeScript | {sum(delays) / len(delays):,.0f} ms | {max(delays):,} ms |")
