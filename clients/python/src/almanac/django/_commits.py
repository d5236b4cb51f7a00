"""Delays calls until Django's open transactions have committed.

All state is in the connections' `on_commit` hooks, so that a rollback discards it.
"""

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

from django.db import connections
from django.db.transaction import TransactionManagementError

from almanac import AlmanacError, NewEvent, api
from almanac._blocking.bridge import run
from almanac._core.job_headers import JOB_HEADERS
from almanac._events import publisher
from almanac._events.address import Address
from almanac._events.events import encode_event
from almanac._tasks.backend import Backend

T = TypeVar("T")

logger = logging.getLogger("almanac")

_DEFAULT_MAX_PAYLOAD_BYTES = 4 * 1024 * 1024


def when_committed(action: Callable[[], T], outbox: str | None = None) -> T | None:
    """Call a function once all open transactions have committed. Return its value if that is now.

    A function that writes to the database `outbox` joins an open transaction of that database at
    once. If it waited for another database, a crash between the commits could lose its job.
    """
    for connection in connections.all(initialized_only=True):
        if connection.alias != outbox and _has_manual_transaction(connection):
            raise TransactionManagementError(
                f"the call would survive a rollback of the database {connection.alias!r}, whose autocommit is off; "
                "use atomic() instead, or make the call after commit()"
            )
    open_aliases = {connection.alias for connection in _in_atomic()}
    if not open_aliases or outbox in open_aliases:
        return action()

    def note_commit(alias: str, errors: list[Exception]) -> None:
        open_aliases.remove(alias)
        if open_aliases:
            return
        try:
            action()
        except Exception as error:  # Django would drop all later hooks.
            logger.exception("A call has failed after the commit")  # Another hook may prevent the report.
            errors.append(error)

    for connection in _in_atomic():
        report = _Report(_take_errors(connection))
        _add_call(connection, _Call(note_commit, connection.alias, report.errors))
        # Unlike `on_commit`, this outlasts the rollback of a savepoint.
        connection.run_on_commit.append((set(), report, False))
    return None


def send_when_committed(
    client: Backend, jobs: Mapping[Address, NewEvent], send: Callable[[], T], outbox: str | None = None
) -> T | None:
    """Like `when_committed`, but refuse invalid jobs now, and let `find_uncommitted` find them."""
    # A connection with manual transactions never runs its hooks, so they would accumulate.
    open_connections = [connection for connection in _in_atomic() if connection.commit_on_exit]
    for job, event in jobs.items() if open_connections else ():
        encoded = encode_event(event, "")
        if len(encoded.payload) > _DEFAULT_MAX_PAYLOAD_BYTES:
            run(_check_size(client, job.queue, encoded.payload))
        if not outbox and any(header.name in JOB_HEADERS for header in encoded.headers):
            run(_check_level(client, encoded))
    value = when_committed(send, outbox)
    for connection in open_connections:
        connection.on_commit(_Uncommitted(jobs))
    return value


def find_uncommitted(job: Address) -> NewEvent | None:
    """Return the event of a job that an open transaction of this thread has enqueued."""
    hooks = (hook for connection in _in_atomic() for hook in _hooks_of(connection))
    return next((hook.jobs[job] for hook in hooks if isinstance(hook, _Uncommitted) and job in hook.jobs), None)


class _Call(partial[None]):
    """The hook of a delayed call."""


def _add_call(connection: Any, call: _Call) -> None:
    """Put a call before the application's hooks, because Django drops all hooks after a failure."""
    hooks = connection.run_on_commit
    if any(map(_is_from_test_case, connection.atomic_blocks)):
        position = len(hooks)  # `captureOnCommitCallbacks` expects new hooks at the end.
    else:
        position = bisect_left(hooks, True, key=lambda entry: not isinstance(entry[1], _Call))
    hooks.insert(position, (set(connection.savepoint_ids), call, False))


@dataclass
class _Uncommitted:
    jobs: Mapping[Address, NewEvent]

    def __call__(self) -> None:
        self.jobs = {}  # A `TestCase` keeps the hooks that it has run.


@dataclass
class _Report:
    """A hook that follows each delayed call. The last one raises the first error of all calls."""

    errors: list[Exception]
    is_last: bool = True

    def __call__(self) -> None:
        if self.is_last and self.errors:
            raise self.errors[0]


def _take_errors(connection: Any) -> list[Exception]:
    for hook in _hooks_of(connection):
        if isinstance(hook, _Report):
            hook.is_last = False
            # It has errors only if a test has run it without a commit.
            return [] if hook.errors else hook.errors
    return []


def _hooks_of(connection: Any) -> Iterator[object]:
    """The latest comes first."""
    return (hook for _, hook, _ in reversed(connection.run_on_commit))


async def _check_size(client: Backend, queue: str, payload: bytes) -> None:
    await publisher.check_size(client._session, queue, payload)


async def _check_level(client: Backend, event: api.NewEvent) -> None:
    try:
        await client._session.check_features(event)
    except AlmanacError as error:
        if error.reason == "unimplemented":  # An outage may be over by the time of the commit.
            raise


def _in_atomic() -> list[Any]:
    """The blocks of a `TestCase` never commit, and are not part of the code under test."""
    return [
        connection
        for connection in connections.all(initialized_only=True)
        if not all(map(_is_from_test_case, connection.atomic_blocks))
    ]


def _is_from_test_case(block: object) -> bool:
    return getattr(block, "_from_testcase", False)


def _has_manual_transaction(connection: Any) -> bool:
    """Django runs no hooks at the `commit()` of such a transaction."""
    if connection.in_atomic_block:
        return not connection.commit_on_exit
    driver = connection.connection
    if driver is None or connection.autocommit:
        return False
    if connection.vendor == "postgresql":
        return bool(driver.info.transaction_status)
    return bool(getattr(driver, "in_transaction", True))
