"""Runs copies of the current command as worker processes, and restarts those that end."""

import argparse
import logging
import os
import re
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from almanac._blocking import bridge
from almanac._core.errors import AlmanacError
from almanac._tasks.serve import check_queues
from almanac._tasks.settings import QueueSpec
from almanac._tasks.weights import split_weights
from almanac._worker.feed import is_refusal, retry_setup
from almanac._worker.signals import stop_workers

logger = logging.getLogger("almanac")

# A child stops when this pipe closes. Unlike a signal, that also works if the supervisor is killed,
# and does not count as a second signal if systemd sends one to every process.
_PIPE_VARIABLE = "ALMANAC_SUPERVISOR_FD"
_RESTARTED_VARIABLE = "ALMANAC_RESTARTED"
_CHECK_INTERVAL = 0.1
_RESTART_INTERVAL = 1


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--queues",
        type=lambda text: text.split(","),
        metavar="A,B",
        help="the queues to serve, the most urgent first, or with weights, as in events=4,reports=1 "
        "(default: all, in the order of their declaration)",
    )
    parser.add_argument("--concurrency", type=_count, default=10, metavar="N", help="jobs per process (default: 10)")
    parser.add_argument("--processes", type=_count, metavar="N", help="run N processes, and restart those that end")
    parser.add_argument(
        "--stop-timeout",
        type=_seconds,
        metavar="SECONDS",
        help="after a signal, interrupt the jobs that run for longer, and return them to their queue (default: wait)",
    )


def parse_queues(entries: Sequence[str] | None) -> tuple[list[str], list[float]]:
    """Return the names and the weights, if any, of `--queues`, or raise ValueError."""
    parsed: list[Any] = [_parse_queue(entry) for entry in entries or ()]
    return split_weights(parsed)


def _parse_queue(entry: str) -> str | tuple[str, float]:
    name, _, weight = entry.rpartition("=")
    try:
        return (name, float(weight)) if name else entry
    except ValueError:
        raise ValueError(f"the weight in {entry!r} must be a number, as in events=4") from None


def _seconds(text: str) -> float:
    if not re.fullmatch(r"\d{1,9}(\.\d+)?s?", text):
        raise argparse.ArgumentTypeError("must be a number of seconds, such as 25")
    return float(text.removesuffix("s"))


def _count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError("must be a whole number of at least 1")
    return int(text)


def run(processes: int | None, *, queues: Sequence[QueueSpec], serve: Callable[[], object]) -> None:
    """Call `serve` in this process, or in each of its children."""
    if pipe := os.environ.pop(_PIPE_VARIABLE, None):
        threading.Thread(target=_stop_with_supervisor, args=[int(pipe)], daemon=True).start()
    if os.environ.pop(_RESTARTED_VARIABLE, None):
        for queue in queues:
            queue.synced_earlier = True
    if pipe or not processes:
        serve()
        return
    check_queues(queues[0].client, queues)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt):  # Until there are children, a signal simply ends the command.
        # A wrong setting ends the command, instead of restarting its children forever.
        _sync(queues)
        _supervise(processes)


def _sync(queues: Sequence[QueueSpec]) -> None:
    """Leave a queue for which the cluster has no room to the children, if they have another."""
    refusals = []
    for queue in queues:
        try:
            bridge.run(retry_setup(queue.name, queue.sync_for_workers, _raise))
        except AlmanacError as error:
            refusals.append(error)
            if not is_refusal(error) or len(refusals) == len(queues):
                raise


def _raise(error: AlmanacError) -> None:
    raise error


def _stop_with_supervisor(pipe: int) -> None:
    select.select([pipe], [], [])
    while True:  # The worker may not have started yet.
        stop_workers()
        time.sleep(_CHECK_INTERVAL)


def _supervise(count: int) -> None:
    signals: list[int] = []
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda received, _: signals.append(received))
    read_end, write_end = os.pipe()

    def start(*, restarted: bool) -> subprocess.Popen[bytes]:
        # A new interpreter inherits no threads or database connections, as a fork would.
        environment = os.environ | {_PIPE_VARIABLE: str(read_end), _RESTARTED_VARIABLE: "1" if restarted else ""}
        return subprocess.Popen([sys.executable, *sys.orig_argv[1:]], env=environment, pass_fds=[read_end])

    children = [start(restarted=False) for _ in range(count)]
    while not signals:
        for index, child in enumerate(children):
            if child.poll() is not None:
                logger.error(
                    "The worker process %d ended with status %d, and is restarted", child.pid, child.returncode
                )
                children[index] = start(restarted=True)
        time.sleep(_RESTART_INTERVAL)
    os.close(write_end)
    while any(child.poll() is None for child in children):
        if len(signals) > 1:
            for child in children:
                child.kill()
        time.sleep(_CHECK_INTERVAL)
