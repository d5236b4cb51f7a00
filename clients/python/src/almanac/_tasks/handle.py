"""The handle of a job in the asyncio client."""

import asyncio
from typing import TYPE_CHECKING, Generic, TypeVar, overload

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.values import Duration
from almanac._core.warnings import warn_once
from almanac._events import records
from almanac._events.address import Address
from almanac._events.events import CancelOutcome
from almanac._events.records import JobError, JobInfo, SignalOutcome
from almanac._events.results import within
from almanac._tasks import outbox
from almanac._tasks.backend import Backend
from almanac._tasks.conversion import PLAIN, Converter
from almanac._tasks.database import DatabaseOption, database_of, execute_async
from almanac._tasks.format import GROUP
from almanac._transactions.transaction import AsyncTransaction
from almanac._transport.retry import backoff

if TYPE_CHECKING:
    from typing_extensions import Unpack


R = TypeVar("R")


def check_force(force: bool, destination: object) -> None:
    if force and destination:
        raise ValueError("a cancel with `force` cannot have a transaction or a database")


class AsyncHandle(Generic[R]):
    """Refers to a job. In any process, `almanac.handle(str(handle))` rebuilds it."""

    def __init__(
        self,
        client: Backend,
        job: Address,
        duplicate: bool | None = None,
        converter: Converter = PLAIN,
        may_lag: bool = False,
    ) -> None:
        self.id = job.id
        self.duplicate = duplicate
        """Whether the job was dropped, because its ID was taken. The handle then refers to the
        earlier job. It is None if that is not known, as in a transaction."""
        self._client = client
        self._job = job
        self._converter = converter
        self._may_lag = may_lag  # The ID can name an earlier job until the relay has applied the row.

    async def result(self, timeout: Duration | None = None) -> R:
        """Wait until the job has ended, and return its result, or raise `JobError`.

        It also waits while the job is unknown, because it may still be in an outbox. It fails with
        `invalid_argument` if the handle comes from an enqueue with both `id` and `database`.
        """
        result: R = self._converter.load_result(await within(timeout, self._wait))
        return result

    async def info(self) -> JobInfo:
        """Return the job's status, progress and attempts, and why it waits."""
        try:
            return await self._client.get_job(self._job.queue, GROUP, id=self.id, key=self._job.key)
        except AlmanacError as error:
            if error.reason != "not_found":
                raise
            return records.decode_info(api.JobRecord(status=api.JOB_STATUS_UNKNOWN))

    async def cancel(
        self, *, force: bool = False, transaction: AsyncTransaction | None = None, **options: "Unpack[DatabaseOption]"
    ) -> CancelOutcome | None:
        """Cancel the job. In a transaction or through a database, the outcome is not known.

        A started workflow gets `Cancelled`, and can clean up. `force` ends it at once instead.
        """
        check_force(force, transaction or options.get("database"))
        if database := database_of(transaction, options):
            await execute_async(database, outbox.cancel(self._job))
            return None
        if transaction:
            transaction.cancel(self._job.queue, id=self.id, key=self._job.key, if_unfinished=True)
            return None
        with outbox.explaining_missing_job():
            outcome = await self._client.cancel(self._job.queue, id=self.id, key=self._job.key, force=force)
        if outcome == "not_found":
            warn_once(f"A cancel has found no job in the queue {self._job.queue!r}; {outbox.MISSING_JOB_REMEDY}")
        return outcome

    @overload
    async def send_signal(self, name: str, value: object = None) -> SignalOutcome: ...
    @overload
    async def send_signal(
        self,
        name: str,
        value: object = None,
        *,
        transaction: AsyncTransaction | None = None,
        **options: "Unpack[DatabaseOption]",
    ) -> SignalOutcome | None: ...
    async def send_signal(
        self,
        name: str,
        value: object = None,
        *,
        transaction: AsyncTransaction | None = None,
        **options: "Unpack[DatabaseOption]",
    ) -> SignalOutcome | None:
        """Send a signal. In a transaction or through a database, the outcome is not known."""
        if database := database_of(transaction, options):
            with outbox.explaining_old_schema():
                await execute_async(database, outbox.signal(self._job, name, value))
            return None
        if transaction:
            transaction.send_signal(self._job.queue, name, value, id=self.id, key=self._job.key)
            return None
        with outbox.explaining_missing_job():
            return await self._client.send_signal(self._job.queue, name, value, id=self.id, key=self._job.key)

    async def _wait(self) -> object:
        if self._may_lag:
            raise AlmanacError(
                "invalid_argument",
                f"cannot wait for the job {self}, because its ID may name an earlier job while it is in the outbox",
                "enqueue it without `id`; or if the ID is new, rebuild the handle with `almanac.handle`",
            )
        misses = 0
        while True:
            try:
                return await self._client.result(self._job.queue, GROUP, id=self.id, key=self._job.key)
            except JobError as error:
                if error.status != "unknown":
                    error.job = str(self)
                    raise
            except AlmanacError as error:
                if error.reason != "not_found":  # The first worker creates the queue.
                    raise
            await asyncio.sleep(backoff(misses))
            misses += 1

    def __str__(self) -> str:
        return str(self._job)
