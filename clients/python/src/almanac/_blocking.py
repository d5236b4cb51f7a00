"""The blocking client, which adapts the asyncio client and has no logic of its own."""

import asyncio
import atexit
import contextvars
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, ParamSpec, TypeVar

from almanac import _records, _signals
from almanac._answer import HandlerFailure
from almanac._bridge import Wrapper, blocking, direct, iterating, run, run_with_callback
from almanac._callbacks import call_blocking, check_handler, mark_transactional
from almanac._client import AsyncAlmanac
from almanac._encoding import Duration
from almanac._events import NewEvent, Published
from almanac._http import TLS
from almanac._job import Job, JobLost, Snooze, Suspended
from almanac._steps import AsyncJob
from almanac._threads import ThreadPool
from almanac._transaction import AsyncTransaction
from almanac._worker import AsyncWorker

T = TypeVar("T")
P = ParamSpec("P")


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
    send_signal = direct(AsyncTransaction.send_signal)


class BlockingJob(Job, Wrapper[AsyncJob]):
    """The job that a blocking handler receives, with the methods of `AsyncJob`."""

    __slots__ = ("_async",)

    def __init__(self, job: AsyncJob) -> None:
        self.__dict__ = job.__dict__  # The worker changes attributes such as `lost`.
        self._async = job
        job._on_threads = True

    sleep = blocking(AsyncJob.sleep)
    wait_for = blocking(AsyncJob.wait_for)
    progress = blocking(AsyncJob.progress)

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function at least once, and store its value. Later attempts get that value."""
        bound = partial(function, *args, **kwargs)
        body = partial(self._call_in_step, name, lambda _: bound())
        value: T = run_with_callback(partial(self._async._step, name), body)
        return value

    def transaction(self, name: str, function: Callable[[Transaction], T]) -> T:
        """Run a transaction as a step. Its writes and its value commit together, exactly once."""
        body = partial(self._call_in_step, name, lambda tx: function(Transaction(tx)))
        value: T = run_with_callback(partial(self._async._transaction, name), body)
        return value

    def run_all(self, name: str, topic: str, group: str, children: Iterable[NewEvent]) -> list[Any]:
        """Publish up to 1,000 jobs exactly once, and suspend this one until they have ended.

        Return the result of each child in `group`, or a `JobError` in its place.
        """
        return run(self._async.run_all(name, topic, group, list(children)))  # A generator runs on this thread.

    def _call_in_step(self, name: str, function: Callable[[Any], object], argument: object) -> bytes:
        with self._inside_step(self._async._key_of(name)):
            return _records.encode(f"the value of the step {name!r}", call_blocking(function, argument))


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

    result = blocking(AsyncAlmanac.result)
    get_job = blocking(AsyncAlmanac.get_job)
    send_signal = blocking(AsyncAlmanac.send_signal)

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

        return mark_transactional(handle)

    def work(
        self,
        topic: str,
        group: str,
        handler: Callable[[BlockingJob], object],
        *,
        concurrency: int = 1,
        name: str | None = None,
        timeout: Duration | None = None,
        results: bool = False,
    ) -> None:
        """Run a worker until SIGINT or SIGTERM, which stops all workers gracefully."""
        worker = self.start_worker(
            topic, group, handler, concurrency=concurrency, name=name, timeout=timeout, results=results
        )
        with worker, _signals.stopping_workers():
            run(self._async._wait_for(worker._async))

    def start_worker(
        self,
        topic: str,
        group: str,
        handler: Callable[[BlockingJob], object],
        *,
        concurrency: int = 1,
        name: str | None = None,
        timeout: Duration | None = None,
        results: bool = False,
    ) -> Worker:
        """Start a worker in the background, with up to `concurrency` threads for its handler."""
        check_handler(handler, blocking=True, results=results)

        async def start() -> AsyncWorker:
            async def handle(job: AsyncJob) -> object:
                try:
                    thread = threads.submit(contextvars.copy_context().run, _call_handler, handler, BlockingJob(job))
                except RuntimeError:  # The interpreter is exiting, which is not the job's failure.
                    worker._request_stop()
                    raise JobLost from None
                result = asyncio.wrap_future(thread)
                while not result.done():
                    with suppress(asyncio.CancelledError):  # A thread cannot be interrupted.
                        await asyncio.wait([result])
                return result.result()

            worker = self._async.start_worker(
                topic, group, handle, concurrency=concurrency, name=name, timeout=timeout, results=results
            )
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


def _call_handler(handler: Callable[[BlockingJob], object], job: BlockingJob) -> object:
    try:
        return call_blocking(handler, job)
    except (Snooze, JobLost, Suspended):
        raise
    except BaseException as error:  # SystemExit would otherwise end the event loop of all clients.
        raise HandlerFailure(job, error) from None
