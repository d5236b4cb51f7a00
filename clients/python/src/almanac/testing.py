"""A development node for tests. With pytest, use the fixture `almanac_node`."""

import asyncio
import os
import re
import shutil
import subprocess
import threading
import time
from concurrent.futures import Future
from contextlib import ExitStack
from datetime import datetime
from typing import Any, overload

from almanac import (
    Almanac,
    AlmanacError,
    AsyncAlmanac,
    AsyncHandle,
    AsyncQueue,
    AsyncWorker,
    EventRef,
    Handle,
    JobInfo,
    Queue,
    Worker,
    api,
)
from almanac._blocking import bridge
from almanac._blocking.client import start_serving
from almanac._core.values import Duration, Key, MessageId, decode_time, duration_ms, time_ms
from almanac._events.address import Address
from almanac._tasks.format import GROUP
from almanac._tasks.serve import check_queues
from almanac._tasks.weights import Served, split_weights

__all__ = ["DevNode"]

_START_TIMEOUT = 60
_POLL_INTERVAL = 0.005
# A worker's last write may still be on its way when its event loop is blocked.
_BLOCKED_PATIENCE = 3
_BLOCKED_REMEDY = "in a coroutine, use `await advance_job_async(...)`, which calls it through asyncio.to_thread"


def _program() -> str:
    name = os.environ.get("ALMANAC_BIN") or "almanac"
    if (program := shutil.which(name)) is None:
        raise FileNotFoundError(f"cannot find the program {name}; put almanac on the PATH, or set ALMANAC_BIN")
    return program


def _forget_cluster(client: AsyncAlmanac) -> None:
    for queue in client._queues.values():
        queue.forget_cluster()


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def _serves(worker: AsyncWorker, topic: str, group: str) -> bool:
    sources = [(feed.source.topic, feed.source.group) for feed in worker._consumers]
    return (topic, group) in sources and not worker._task.done()


class DevNode:
    """Runs `almanac dev` on free ports. The node keeps its data in memory until it stops.

    The program is $ALMANAC_BIN, or else `almanac` on the PATH. `at` is the cluster's first time.
    """

    endpoint: str
    """The node's HTTP address, for other clients."""
    grpc_endpoint: str
    """The address for the command line, such as the `--endpoints` of an outbox relay."""
    client: Almanac

    def __init__(self, at: datetime | None = None) -> None:
        command = [_program(), "dev", "--listen=127.0.0.1:0", "--http=127.0.0.1:0"]
        if at is not None:
            command.append(f"--at={decode_time(time_ms(at)).isoformat()}")
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE)
        # If this process is killed, the pipe closes, and the shell ends the node.
        self._watchdog = subprocess.Popen(f"read _; kill {self._process.pid}", shell=True, stdin=subprocess.PIPE)
        endpoint: Future[str] = Future()
        threading.Thread(target=self._read_log, args=[endpoint], daemon=True).start()
        try:
            self.endpoint = endpoint.result(_START_TIMEOUT)
        except BaseException:
            self._kill()
            raise
        self.client = Almanac(self.endpoint)
        self._clients = [self.client._async]
        self._cleanup = ExitStack()
        self._cleanup.callback(self._kill)
        self._cleanup.callback(self.client.close)

    def attach(self, client: Almanac | AsyncAlmanac) -> None:
        """Send all calls of an application's client to this node, until the node stops."""
        core = client._async if isinstance(client, Almanac) else client
        settings = self.client._async._settings
        if core._settings is settings:
            return
        self._cleanup.enter_context(core._redirected(settings))
        self._clients.append(core)
        _forget_cluster(core)
        self._cleanup.callback(_forget_cluster, core)
        self._cleanup.callback(lambda: bridge.run(core.close()))

    @overload
    def serve(self, queues: Served[Queue], *, concurrency: int = 10) -> Worker: ...
    @overload
    def serve(self, queues: Served[AsyncQueue], *, concurrency: int = 10) -> AsyncWorker: ...
    def serve(self, queues: Served[Any], *, concurrency: int = 10) -> Worker | AsyncWorker:
        """Attach the client that has declared the queues, apply their rules, and start a worker.

        A blocking worker stops with the node. Use one for asyncio in `async with`.
        """
        plain, _ = split_weights(queues)
        if not plain:
            raise ValueError("a worker needs at least one queue")
        core: AsyncAlmanac = plain[0]._spec.client
        specs = [queue._spec for queue in plain]
        check_queues(core, specs)
        self.attach(core)
        for spec in specs:  # The test may advance the time at once, and expect a cron rule to run.
            bridge.run(spec.sync())
        if isinstance(plain[0], AsyncQueue):
            return core.start_serving(queues, concurrency=concurrency)
        return start_serving(core, queues, concurrency, None, None)

    def now(self) -> datetime:
        """Return the cluster's time."""
        return decode_time(self.client.call(api.Dev.Now, api.DevNowRequest(), read_only=True).now_ms)

    def advance(self, by: Duration) -> datetime:
        """Move the cluster's time forward, and return it. This does not wait for workers."""
        return self._advance(api.DevAdvanceRequest(by_ms=duration_ms(by)))

    def advance_to(self, time: datetime) -> datetime:
        """Move the cluster's time forward to a given time."""
        return self._advance(api.DevAdvanceRequest(to_ms=time_ms(time)))

    def advance_to_next(self) -> datetime:
        """Move the cluster's time forward to the due time of the next pending event."""
        return self._advance(api.DevAdvanceRequest(next=True))

    def advance_job(
        self,
        topic: str | Handle[Any] | AsyncHandle[Any],
        group: str = GROUP,
        ref: EventRef | None = None,
        *,
        id: MessageId | None = None,
        key: Key | None = None,
        timeout: Duration = 60,
    ) -> JobInfo:
        """Wait until a job rests, move the time to its wake-up, and wait until it rests again.

        A job rests if it is pending, snoozed or in backoff, or has ended. Identify it by its
        handle, or by its topic, its group and its `id` or `ref`. In a coroutine, use
        `advance_job_async`, because this call blocks the workers on the caller's event loop.
        """
        if not isinstance(topic, str):
            address = Address.parse(str(topic))
            return self.advance_job(address.queue, id=address.id, key=address.key, timeout=timeout)
        deadline = time.monotonic() + duration_ms(timeout) / 1000

        def wait_for_rest(after: datetime | None) -> JobInfo:
            patience = time.monotonic() + _BLOCKED_PATIENCE
            while time.monotonic() < deadline:
                # This goes first, because another process is unknown once it has ended the job.
                is_blocked = time.monotonic() > patience and self._blocks_all_workers(topic, group)
                try:
                    job = self.client.get_job(topic, group, ref, id=id, key=key)
                    if job.status not in ("ready", "running") and (not after or job.next_run != after):
                        return job
                except AlmanacError as error:
                    if error.reason != "not_found":  # A worker's first poll creates its group.
                        raise
                if is_blocked:
                    raise TimeoutError(f"advance_job blocks the event loop of the job's worker; {_BLOCKED_REMEDY}")
                time.sleep(_POLL_INTERVAL)
            remedy = f"check that {topic}/{group} has a worker"
            if _running_loop():  # The worker's client may not be attached.
                remedy += f"; {_BLOCKED_REMEDY}"
            raise TimeoutError(f"the job has not come to rest; {remedy}")

        job = wait_for_rest(None)
        if not job.next_run:
            return job
        # The node's time also passes by itself, so `advance_to` could be a move backwards.
        remaining = job.next_run - self.now()
        if remaining.total_seconds() > 0:
            self.advance(remaining)
        return wait_for_rest(job.next_run)

    async def advance_job_async(
        self,
        topic: str | Handle[Any] | AsyncHandle[Any],
        group: str = GROUP,
        ref: EventRef | None = None,
        *,
        id: MessageId | None = None,
        key: Key | None = None,
        timeout: Duration = 60,
    ) -> JobInfo:
        """Like `advance_job`, but let the workers on the caller's event loop run meanwhile."""
        return await asyncio.to_thread(self.advance_job, topic, group, ref, id=id, key=key, timeout=timeout)

    def stop(self) -> None:
        """Stop the blocking workers of `client` and of attached clients, and then the node."""
        self._cleanup.close()

    def __enter__(self) -> "DevNode":
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _advance(self, request: api.DevAdvanceRequest) -> datetime:
        return decode_time(self.client.call(api.Dev.Advance, request).now_ms)

    def _blocks_all_workers(self, topic: str, group: str) -> bool:
        """Report whether every known worker of a group needs the calling thread."""
        loop = _running_loop()
        if loop is None:
            return False
        states = [state for client in self._clients for state in client._states.copy().values()]
        workers = [worker for state in states for worker in state.workers.copy() if _serves(worker, topic, group)]
        if {worker._task.get_loop() for worker in workers} != {loop}:
            return False
        # The node knows a worker in another process only while that runs a job.
        request = api.JobsListRequest(topic=topic, group=group, state=api.JOB_STATE_RUNNING, payload_bytes=1)
        try:
            running = self.client.call(api.Jobs.List, request, read_only=True).jobs
        except AlmanacError as error:
            if error.reason != "not_found":
                raise
            return True
        return {job.member for job in running} <= {worker._poller._member for worker in workers}

    def _kill(self) -> None:
        with self._watchdog:
            self._watchdog.kill()
        self._process.kill()
        self._process.wait()

    def _read_log(self, endpoint: Future[str]) -> None:
        """Find the node's address, and keep reading so that the node never blocks on the pipe."""
        assert self._process.stderr
        log = b""
        with self._process.stderr as lines:
            for line in lines:
                if not endpoint.done():
                    log += line
                    if found := re.search(rb"development node at ([^;]+);", line):
                        self.grpc_endpoint = found[1].decode()
                    if found := re.match(rb"dashboard: http://([^/]+)/", line):
                        endpoint.set_result(found[1].decode())
        if not endpoint.done():
            endpoint.set_exception(RuntimeError(f"almanac dev did not start: {log.decode(errors='replace').strip()}"))
