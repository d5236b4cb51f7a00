"""The parts that both interpreters of the programs in internal/test/clients/program share."""

import hashlib
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

from almanac import Cancelled, JobError, Signal, StepError

Statement = dict[str, Any]

IGNORING_FOR = 10
TIME_LIMIT = "time limit"

opener = build_opener(ProxyHandler({}))


def step_options(s: Statement) -> dict[str, Any]:
    return {"attempts": s["attempts"], "cancellable": not s.get("cleanup")}


def seconds(s: Statement) -> float:
    return float(s.get("ms", 0)) / 1000


def signal_text(signal: Signal | None) -> str:
    return f"{signal.name}={signal.value or ''}" if signal else "timeout"


def children_text(results: list[Any]) -> str:
    return ",".join("failed" if isinstance(result, JobError) else result for result in results)


class Joined(Exception):
    """Stands for an ExceptionGroup inside the function, because Python 3.10 has none."""

    def __init__(self, *thrown: Exception) -> None:
        self.errors: list[Exception] = []
        for error in thrown:
            self.errors += error.errors if isinstance(error, Joined) else [error]


class State:
    """One run of the workflow's function."""

    def __init__(self, settings: dict[str, Any], job: dict[str, Any], job_id: str) -> None:
        self.settings = settings
        self.id = job_id
        self.path: str = job["path"]
        self.main: Statement = job["main"]
        self.seen: str = job.get("seen", "")
        self.cleanups: set[str] = set()

    def next_run(self) -> dict[str, Any] | None:
        """Return the argument of the restart, if the function ends with one."""
        if self.main["op"] != "restart" or not self.main.get("times"):
            return None
        return {"path": f"{self.path}/next", "main": {**self.main, "times": self.main["times"] - 1}, "seen": self.seen}

    @contextmanager
    def raising_groups(self) -> Iterator[None]:
        """Without groups, raise only the error that must decide the job's status."""
        try:
            yield
        except Joined as joined:
            errors = joined.errors
        else:
            return
        if sys.version_info >= (3, 11):
            raise ExceptionGroup("; ".join(map(str, errors)), errors)  # noqa: F821
        cleanups = [error for error in errors if isinstance(error, StepError) and error.step in self.cleanups]
        cancels = [error for error in errors if isinstance(error, Cancelled)]
        raise [*cleanups, *cancels, *errors][0]

    def see(self, result: str) -> None:
        self.seen = f"{hashlib.sha256(self.seen.encode()).hexdigest()[:8]}:{result}"

    @contextmanager
    def seeing_failures(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if isinstance(error, StepError):
                self.see(TIME_LIMIT if TIME_LIMIT in error.message else error.message)
            elif not isinstance(error, Cancelled):
                sys.stderr.write(f"unexpected {self.path} {error!r}\n")
            raise

    def choose(self, body: list[Statement]) -> Statement:
        return body[0 if self.seen < "8" else 1]

    def is_deployed(self, s: Statement, changed: Callable[[str], bool]) -> bool:
        deploy: str = self.settings["deploy"]
        return deploy == "unguarded" or (deploy == "guarded" and changed(s["name"]))

    def children(self, s: Statement, name: str) -> list[dict[str, Any]]:
        return [{"path": f"{self.path}/{name}/{i}", "main": main} for i, main in enumerate(s["body"])]

    def counter(self, name: str) -> str:
        """Return the key that counts the commits of a transaction."""
        return f"{self.settings['name']}/{self.path}:{name}"

    def effect(self, s: Statement, name: str) -> Callable[[str], str]:
        """Return a function that reports a step's run to the test, which counts the runs."""
        if s.get("cleanup"):
            self.cleanups.add(name)
        query = {"id": self.id, "job": self.path, "step": name, "input": self.seen}

        def report(key: str) -> str:
            with opener.open(f"{self.settings['effects']}?{urlencode({**query, 'key': key})}") as response:
                if int(response.read()) <= s.get("fails", 0):
                    raise RuntimeError(f"{name} failed")
            return name

        return report
