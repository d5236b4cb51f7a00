"""Runs each phase of each driver against a fresh server, and prints tables.

A driver takes the arguments SYSTEM ADDRESS PHASE SECONDS, and prints one line of JSON. The phases:

schedule  64 concurrent callers each add one job at a time, with a delay of an hour.
process   One worker process with a concurrency of 100 runs a backlog of empty jobs.
lateness  A running worker receives 100 jobs per second, each due a second after it was added.

publish, put and transaction are like schedule. Each call adds a due job with an ID, writes a key
or row, or does both atomically. process-in-transaction is like process, but each job reads and
writes a key in the transaction that acks it.

In steps, 64 callers each start a run of three empty steps, and await its result. single-run has one
caller. The worker shares the callers' process. A Restate workflow has an ID and keeps its result,
as the runs of Almanac and DBOS do. A call of a Restate service does neither.

In replay, a signal wakes a workflow that has finished up to 900 steps. The time until its function
has the signal includes loading and replaying the history.

enqueue and process-tasks are like publish and process, but use tasks. process-with-results runs
jobs with IDs through `work`, and stores their results.

The table lone has the settings with which most programs start. In lone-enqueue, one caller adds
one task at a time. one-slot and ten-slots are like process-tasks with that concurrency. In
lone-result, one caller awaits each result from a worker with ten slots in the same process.

sleep puts a million workflows to sleep on a node with 512 MiB, and then watches the node. It takes
minutes, so only `--table sleep` runs it.

`--table costs` has its own drivers, which costs.py describes.
"""

import argparse
import json
import statistics
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from costs import COST_CLIENTS, print_costs
from servers import server

# Each row has a name, a title, the language of its driver, and the driver's name for the system.
ROWS = [
    ("bullmq", "BullMQ on Redis", "node", "bullmq"),
    ("typescript", "Almanac, TypeScript", "node", "almanac"),
    ("workflow", "Almanac, TypeScript workflow", "node", "almanac-workflow"),
    ("celery", "Celery on Redis", "python", "celery"),
    ("blocking", "Almanac, Python with threads", "python", "almanac"),
    ("asyncio", "Almanac, Python with asyncio", "python", "almanac-asyncio"),
    ("pg-boss", "pg-boss on PostgreSQL", "node", "pg-boss"),
    ("dbos", "DBOS on PostgreSQL", "node", "dbos"),
    ("restate", "Restate, workflow", "node", "restate-workflow"),
    ("restate", "Restate, service", "node", "restate-service"),
]
JOB_ROWS = ("bullmq", "typescript", "celery", "blocking", "asyncio")
STEP_ROWS = ("typescript", "workflow", "dbos", "restate")
TRANSACTION_PHASES = ["publish", "put", "transaction", "process", "process-in-transaction"]
# pg-boss polls at intervals, so the rate of its workers would only reflect their settings.
TRANSACTION_ROWS = {"typescript": TRANSACTION_PHASES, "asyncio": TRANSACTION_PHASES, "pg-boss": TRANSACTION_PHASES[:3]}

Row = tuple[str, str, Callable[[str], Any]]
"""A name, a title, and a function that measures a phase."""


def measure(driver: list[str], system: str, phase: str, seconds: int) -> Any:
    timeout = 1800 if phase == "sleep" else 120 + 10 * seconds
    with server(system, phase) as running:
        output = subprocess.check_output([*driver, system, running.address, phase, str(seconds)], timeout=timeout)
    return json.loads(output.splitlines()[-1])


def per_second(result: Any) -> float:
    return float(result["jobs"] / result["seconds"])


def rate(result: Any) -> str:
    return f"{per_second(result):,.0f}"


def print_jobs(rows: list[Row]) -> None:
    print("| system | jobs scheduled/s | jobs processed/s | median lateness | p99 lateness |\n|---|--:|--:|--:|--:|")
    for name, title, run in rows:
        if name in JOB_ROWS:
            rates = " | ".join(rate(run(phase)) for phase in ("schedule", "process"))
            percentiles = statistics.quantiles(run("lateness")["lateness_ms"], n=100, method="inclusive")
            print(f"| {title} | {rates} | {percentiles[49]:.1f} ms | {percentiles[98]:.1f} ms |", flush=True)


def print_transactions(rows: list[Row]) -> None:
    print(f"\n| per second | {' | '.join(TRANSACTION_PHASES)} |\n|---|{'--:|' * len(TRANSACTION_PHASES)}")
    for name, title, run in rows:
        if phases := TRANSACTION_ROWS.get(name):
            rates = " | ".join(rate(run(phase)) if phase in phases else "" for phase in TRANSACTION_PHASES)
            print(f"| {title} | {rates} |", flush=True)


def print_steps(rows: list[Row]) -> None:
    print("\n| three steps | runs/s, 64 callers | median, 1 caller | p99, 1 caller |\n|---|--:|--:|--:|")
    for name, title, run in rows:
        if name in STEP_ROWS:
            percentiles = statistics.quantiles(run("single-run")["latency_ms"], n=100, method="inclusive")
            latencies = f"{percentiles[49]:.1f} ms | {percentiles[98]:.1f} ms"
            print(f"| {title} | {rate(run('steps'))} | {latencies} |", flush=True)
    for name, _, run in rows:
        if name == "workflow":
            print("\n| replayed steps | median from a signal to the function |\n|--:|--:|")
            for replay in run("replay"):
                print(f"| {replay['steps']} | {statistics.median(replay['latency_ms']):.1f} ms |", flush=True)


def print_tasks(rows: list[Row]) -> None:
    phases = ["publish", "enqueue", "process-with-results", "process-tasks"]
    print(f"\n| per second | {' | '.join(phases)} |\n|---|{'--:|' * len(phases)}")
    for name, title, run in rows:
        if name == "typescript":
            print(f"| {title} | {' | '.join(rate(run(phase)) for phase in phases)} |", flush=True)


def print_lone(rows: list[Row]) -> None:
    phases = {
        "lone-enqueue": "one caller enqueues",
        "one-slot": "a worker with one slot",
        "ten-slots": "a worker with ten slots",
        "lone-result": "enqueue, and await the result",
    }
    systems = {title: run for name, title, run in rows if name in ("bullmq", "typescript")}
    print(f"\n| per second | {' | '.join(systems)} |\n|---|{'--:|' * len(systems)}")
    for phase, title in phases.items():
        print(f"| {title} | {' | '.join(rate(run(phase)) for run in systems.values())} |", flush=True)


def print_sleep(rows: list[Row]) -> None:
    print("\n| sleeping workflows | resident memory | share of a core |\n|--:|--:|--:|")
    for name, _, run in rows:
        if name == "workflow":
            for use in run("sleep"):
                print(f"| {use['jobs']:,} | {use['bytes'] / 2**20:.0f} MiB | {use['cores']:.1%} |")


DEFAULT_TABLES = {
    "jobs": print_jobs,
    "transactions": print_transactions,
    "steps": print_steps,
    "tasks": print_tasks,
    "lone": print_lone,
}
TABLES = {**DEFAULT_TABLES, "sleep": print_sleep}


def main() -> None:
    names = sorted({name for name, *_ in ROWS} | set(COST_CLIENTS))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("node_driver", help="the path of the installed driver.mjs")
    parser.add_argument("--seconds", type=int, default=5, help="the length of each phase")
    parser.add_argument("--only", type=lambda text: text.split(","), default=names, help=f"some of {','.join(names)}")
    parser.add_argument("--table", choices=[*TABLES, "costs"], help="print only this table")
    parser.add_argument("--scale", type=float, default=1, help="a factor for the sizes in the table costs")
    parser.add_argument("--rate", metavar="PHASE", help="print only the rate of this phase, for the first system")
    options = parser.parse_args()
    if unknown := set(options.only) - set(names):
        parser.error(f"unknown systems: {', '.join(sorted(unknown))}")
    if options.table == "costs":
        print_costs(Path(options.node_driver).parent, options.only, options.scale)
        return
    drivers = {
        "node": ["node", options.node_driver],
        "python": [sys.executable, str(Path(__file__).with_name("driver.py"))],
    }
    rows: list[Row] = [
        (name, title, partial(measure, drivers[language], system, seconds=options.seconds))
        for name, title, language, system in ROWS
        if name in options.only
    ]
    if options.rate:
        _, _, run = rows[0]
        print(per_second(run(options.rate)))
        return
    for table in [options.table] if options.table else DEFAULT_TABLES:
        TABLES[table](rows)


if __name__ == "__main__":
    main()
