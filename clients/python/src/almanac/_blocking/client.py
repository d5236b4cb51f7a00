"""The blocking client, which adapts the asyncio client and has no logic of its own."""

import asyncio
import atexit
import contextvars
import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from almanac._blocking.bridge import Wrapper, blocking, checked, iterating, run, run_with_callback
from almanac._blocking.job import BlockingJob, Transaction
from almanac._blocking.tasks import Handle, Queue
from almanac._blocking.threads import ThreadPool
from almanac._client import AsyncAlmanac
from almanac._core.callbacks import check_handler, mark_transactional
from almanac._core.effects import check_effect, check_publish
from almanac._core.published import Published
from almanac._core.values import Duration
from almanac._core.verdicts import JobLost, is_interruption
from almanac._events.events import NewEvent
from almanac._events.job import Job
from almanac._steps.async_job import AsyncJob
from almanac._tasks import serve
from almanac._tasks.settings import QueueOptions, QueueSpec
from almanac._tasks.weights import Served, split_weights
from almanac._transport.http import TLS
from almanac._worker import signals
from almanac._worker.answer import HandlerFailure
from almanac._worker.frameworks import Frameworks
from almanac._worker.source import Source
from almanac._worker.worker import AsyncWorker

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
_Middleware = Callable[[BlockingJob, Callable[[], Any]], object]
_OnThreads = Callable[[Callable[[BlockingJob], object]], Callable[[AsyncJob], Awaitable[object]]]


class Worker(Wrapper[AsyncWorker]):
    """A running worker. Leaving its `with` block stops it.

    It waits through outages, and stops only for errors that waiting cannot cure, such as a missing
    permission. `wait` and `stop` then raise the error. After a `fork`, it runs only in the parent.

    Each job gets a copy of the context variables of the code that has started the worker, but its
    own Django cache clients, and its own Flask application context if that code had one.
    """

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
    scan = iterating(AsyncAlmanac.scan)
    watch = iterating(AsyncAlmanac.watch)

    create_topic = blocking(AsyncAlmanac.create_topic)
    create_group = blocking(AsyncAlmanac.create_group)

    publish = checked(lambda id=None, **_: check_publish(id), blocking(AsyncAlmanac.publish))
    cancel = blocking(AsyncAlmanac.cancel)
    reschedule = blocking(AsyncAlmanac.reschedule)
    get_event = blocking(AsyncAlmanac.get_event)
    list_events = iterating(AsyncAlmanac.list_events)

    result = blocking(AsyncAlmanac.result)
    get_job = blocking(AsyncAlmanac.get_job)
    send_signal = checked(lambda **_: check_effect("sends a signal"), blocking(AsyncAlmanac.send_signal))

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
        events = list(events)  # A generator runs on this thread.
        for event in events:
            check_publish(event.id)
        return run(self._async.publish_many(topic, events))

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
        stop_timeout: Duration | None = None,
    ) -> None:
        """Run a worker until SIGINT or SIGTERM, which stops all workers gracefully.

        A signal handler of the application or its server still runs, but its `sys.exit` waits for
        the jobs. A second signal goes to that handler, or else ends the process. Beside a server,
        call this in the server's lifespan or before its start. It also raises the errors of the
        client's other workers. The same applies to `serve`.
        """
        worker = self.start_worker(
            topic,
            group,
            handler,
            concurrency=concurrency,
            name=name,
            timeout=timeout,
            results=results,
            stop_timeout=stop_timeout,
        )
        with worker, signals.stopping_workers():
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
        stop_timeout: Duration | None = None,
    ) -> Worker:
        """Start a worker in the background, with up to `concurrency` threads for its handler."""
        check_handler(handler, blocking=True, results=results)

        def start(on_threads: _OnThreads) -> AsyncWorker:
            source = Source.of_group(topic, group, on_threads(handler), timeout, results)
            return self._async._start_worker([source], concurrency, name, stop_timeout)

        # An abandoned handler must not block the exit. `_stop_workers` waits for the others.
        return run(_start(start, ThreadPool(concurrency, f"almanac-{group}", finish_at_exit=timeout is None)))

    def queue(self, name: str, **options: "Unpack[QueueOptions]") -> Queue:
        """Declare a queue, or return the one with this name. Its first use creates it."""
        return Queue(self._async.queue(name, **options))

    def handle(self, text: str) -> Handle[Any]:
        """Rebuild a handle from its string."""
        return Handle(self._async.handle(text))

    def current_job(self) -> BlockingJob:
        """Return the job of the task that makes the call, for its steps and progress."""
        return serve.current_job(BlockingJob)

    def middleware(self, function: _Middleware) -> _Middleware:
        """Wrap every task in `function(job, call_next)`. The first one added is the outermost."""
        check_handler(function, blocking=True)
        self._async._middleware.append(function)
        return function

    def serve(
        self,
        queues: Served[Queue],
        *,
        concurrency: int = 10,
        name: str | None = None,
        stop_timeout: Duration | None = None,
    ) -> None:
        """Run tasks until SIGINT or SIGTERM, which stops all workers gracefully.

        Jobs that still run `stop_timeout` later become lost, and return to their queue without a
        failure once their handlers have ended.
        """
        worker = self.start_serving(queues, concurrency=concurrency, name=name, stop_timeout=stop_timeout)
        with worker, signals.stopping_workers():
            run(self._async._wait_for(worker._async))

    def start_serving(
        self,
        queues: Served[Queue],
        *,
        concurrency: int = 10,
        name: str | None = None,
        stop_timeout: Duration | None = None,
    ) -> Worker:
        """Run tasks in the background. A free slot takes a job of the first queue that has one.

        With weights, as in `[(events, 4), (reports, 1)]`, the queues that have a backlog start jobs
        in that proportion instead.
        """
        return start_serving(self._async, queues, concurrency, name, stop_timeout)


def start_serving(
    client: AsyncAlmanac, queues: Served[Queue], concurrency: int, name: str | None, stop_timeout: Duration | None
) -> Worker:
    plain, weights = split_weights(queues)
    specs = [queue._spec for queue in plain]
    serve.check_queues(client, specs)

    def start(on_threads: _OnThreads) -> AsyncWorker:
        sources = [serve.source(spec, on_threads(partial(_run_task, spec))) for spec in specs]
        return client._start_worker(sources, concurrency, name, stop_timeout, weights)

    return run(_start(start, ThreadPool(concurrency, "almanac-tasks", finish_at_exit=False)))


def _run_task(queue: QueueSpec, job: BlockingJob) -> object:
    return serve.run_blocking(queue, job, job._async)


async def _start(start: Callable[[_OnThreads], AsyncWorker], threads: ThreadPool) -> Worker:
    """Call `start` with a function that moves a blocking handler to the threads."""
    frameworks = Frameworks()

    async def handle(handler: Callable[[BlockingJob], object], job: AsyncJob) -> object:
        try:
            thread = threads.submit(
                contextvars.copy_context().run, _call_handler, frameworks, handler, BlockingJob(job)
            )
        except RuntimeError:  # The interpreter is exiting, which is not the job's failure.
            worker._request_stop()
            raise JobLost from None
        result = asyncio.wrap_future(thread)
        stuck: asyncio.Future[BaseException] = asyncio.get_running_loop().create_future()
        job._on_stuck = stuck.set_result
        ends: list[asyncio.Future[Any]] = [result, stuck]
        while not result.done() and not stuck.done():
            with suppress(asyncio.CancelledError):  # A thread cannot be interrupted.
                await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if stuck.done():
            threads.grow()
            job._abandon(result)
            raise stuck.result()
        return result.result()

    worker = start(lambda handler: partial(handle, handler))
    worker._task.add_done_callback(lambda _: threads.shutdown(wait=False))
    _workers.add(worker)
    worker._task.add_done_callback(lambda _: _workers.discard(worker))
    return Worker(worker)


_workers: set[AsyncWorker] = set()


@atexit.register
def _stop_workers() -> None:
    """Report the results of the handlers that are running when the interpreter exits."""

    async def stop() -> None:
        await asyncio.gather(*(worker.stop() for worker in _workers), return_exceptions=True)

    if any(worker._pid == os.getpid() for worker in _workers.copy()):
        run(stop())


def _call_handler(frameworks: Frameworks, handler: Callable[[BlockingJob], object], job: BlockingJob) -> object:
    try:
        return frameworks.call_blocking(handler, job)
    except BaseException as error:  # SystemExit would otherwise end the event loop of all clients.
        if is_interruption(error) or isinstance(error, HandlerFailure):
            raise
        raise HandlerFailure(job, error) from None
