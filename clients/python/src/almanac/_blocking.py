"""The blocking client, which adapts the asyncio client and has no logic of its own."""

import asyncio
import atexit
import contextvars
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TypeVar

from almanac import _signals
from almanac._bridge import Wrapper, blocking, direct, iterating, run, run_with_callback
from almanac._callbacks import call_blocking, check_handler
from almanac._client import AsyncAlmanac
from almanac._encoding import Duration
from almanac._events import NewEvent, Published
from almanac._http import TLS
from almanac._job import Job, JobLost, Snooze
from almanac._threads import ThreadPool
from almanac._transaction import AsyncTransaction
from almanac._worker import AsyncWorker, HandlerFailure

T = TypeVar("T")


class Transaction(Wrapper[AsyncTransaction]):
    """Reads from one snapshot, sees its own writes, and buffers all changes until the commit."""

    def __init__(self, transaction: AsyncTransaction) -> None:
        self._async = transaction

    get = blocking(AsyncTransaction.get)
    scan = iterating(AsyncTransaction.scan)
    put = direct(AsyncTransaction.put)
    delete = direct(AsyncTransaction.delete)
    publish = direct(AsyncTransaction.publish)
    cancel = direct(AsyncTransaction.cancel)
    reschedule = direct(AsyncTransaction.reschedule)


class Worker(Wrapper[AsyncWorker]):
    """A running worker. Leaving its `with` block stops it."""

    def __init__(self, worker: AsyncWorker) -> None:
        self._async = worker

    stop = blocking(AsyncWorker.stop)
    wait = blocking(AsyncWorker.wait)

    def __enter__(self) -> "Worker":
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


class Almanac(Wrapper[AsyncAlmanac]):
    """A blocking client of one cluster, with the arguments and the methods of `AsyncAlmanac`.

    Any number of threads can share it, and it keeps working in a forked process.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] = "localhost:7402",
        *,
        keyspace: str = "default",
        timeout: Duration = 30,
        tls: TLS | None = None,
        token: str | None = None,
        user: str | None = None,
        password: str | None = None,
        insecure: bool = False,
    ) -> None:
        self._async = AsyncAlmanac(
            endpoints,
            keyspace=keyspace,
            timeout=timeout,
            tls=tls,
            token=token,
            user=user,
            password=password,
            insecure=insecure,
        )

    def __enter__(self) -> "Almanac":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    close = blocking(AsyncAlmanac.close)

    get = blocking(AsyncAlmanac.get)
    put = blocking(AsyncAlmanac.put)
    delete = blocking(AsyncAlmanac.delete)
    revision = blocking(AsyncAlmanac.revision)
    scan = iterating(AsyncAlmanac.scan, step=32)
    watch = iterating(AsyncAlmanac.watch)

    create_topic = blocking(AsyncAlmanac.create_topic)
    create_group = blocking(AsyncAlmanac.create_group)

    publish = blocking(AsyncAlmanac.publish)
    cancel = blocking(AsyncAlmanac.cancel)
    reschedule = blocking(AsyncAlmanac.reschedule)
    get_event = blocking(AsyncAlmanac.get_event)
    list_events = iterating(AsyncAlmanac.list_events, step=32)

    put_schedule = blocking(AsyncAlmanac.put_schedule)
    get_schedule = blocking(AsyncAlmanac.get_schedule)
    list_schedules = iterating(AsyncAlmanac.list_schedules)
    pause_schedule = blocking(AsyncAlmanac.pause_schedule)
    resume_schedule = blocking(AsyncAlmanac.resume_schedule)
    delete_schedule = blocking(AsyncAlmanac.delete_schedule)

    call = blocking(AsyncAlmanac.call)
    stream = iterating(AsyncAlmanac.stream)

    def publish_many(self, topic: str, events: Iterable[NewEvent]) -> list[Published]:
        """Publish up to 10,000 events in one request.

        Each event succeeds or fails by itself. If any fails, the error's `results` has all results.
        """
        return run(self._async.publish_many(topic, list(events)))  # A generator runs on this thread.

    def transaction(self, function: Callable[[Transaction], T]) -> T:
        """Run a function in a serializable transaction, on this thread, and return its result.

        After a conflict, the function runs again, so it must have no other side effects. If it
        raises an exception, nothing is written.
        """
        result: T = run_with_callback(self._async.transaction, lambda tx: function(Transaction(tx)))
        return result

    def transactional(self, handler: Callable[[Job, Transaction], object]) -> Callable[[Job], None]:
        """Turn `handler(job, tx)` into a handler whose writes commit with the job's ack."""
        check_handler(handler, blocking=True)

        def handle(job: Job) -> None:
            run_with_callback(partial(self._async._run_job, job=job), lambda tx: handler(job, Transaction(tx)))

        return handle

    def work(
        self,
        topic: str,
        group: str,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        name: str | None = None,
        timeout: Duration | None = None,
    ) -> None:
        """Run a worker until SIGINT or SIGTERM, which stops all workers gracefully."""
        worker = self.start_worker(topic, group, handler, concurrency=concurrency, name=name, timeout=timeout)
        with worker, _signals.stopping_workers():
            run(self._async._wait_for(worker._async))

    def start_worker(
        self,
        topic: str,
        group: str,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        name: str | None = None,
        timeout: Duration | None = None,
    ) -> Worker:
        """Start a worker in the background, with up to `concurrency` threads for its handler."""
        check_handler(handler, blocking=True)

        async def start() -> AsyncWorker:
            async def handle(job: Job) -> None:
                try:
                    thread = threads.submit(contextvars.copy_context().run, _call_handler, handler, job)
                except RuntimeError:  # The interpreter is exiting, which is not the job's failure.
                    worker._request_stop()
                    raise JobLost from None
                result = asyncio.wrap_future(thread)
                while not result.done():
                    with suppress(asyncio.CancelledError):  # A thread cannot be interrupted.
                        await asyncio.wait([result])
                result.result()

            worker = self._async.start_worker(topic, group, handle, concurrency=concurrency, name=name, timeout=timeout)
            # An abandoned handler must not block the exit. `_stop_workers` waits for the others.
            threads = ThreadPool(concurrency, f"almanac-{group}", finish_at_exit=timeout is None)
            worker._task.add_done_callback(lambda _: threads.shutdown(wait=False))
            _workers.add(worker)
            worker._task.add_done_callback(lambda _: _workers.discard(worker))
            return worker

        return Worker(run(start()))


_workers: set[AsyncWorker] = set()


@atexit.register
def _stop_workers() -> None:
    """Report the results of the handlers that are running when the interpreter exits."""

    async def stop() -> None:
        await asyncio.gather(*(worker.stop() for worker in _workers), return_exceptions=True)

    if any(worker._pid == os.getpid() for worker in _workers.copy()):
        run(stop())


def _call_handler(handler: Callable[[Job], object], job: Job) -> None:
    try:
        call_blocking(handler, job)
    except (Snooze, JobLost):
        raise
    except BaseException as error:  # SystemExit would otherwise end the event loop of all clients.
        raise HandlerFailure(job, error) from None
