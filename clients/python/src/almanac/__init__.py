"""The client for Almanac, a distributed key-value store with an event scheduler."""

from almanac._blocking.client import Almanac, Worker
from almanac._blocking.flow import Flow
from almanac._blocking.job import BlockingJob, Transaction
from almanac._blocking.jobs import Jobs
from almanac._blocking.tasks import Handle, Queue, Task
from almanac._client import AsyncAlmanac
from almanac._core.changed import JobsChanged
from almanac._core.errors import AlmanacError, Refusal, UnknownOutcomeError
from almanac._core.published import EventRef, Published
from almanac._core.values import quote
from almanac._core.verdicts import GiveUp, JobLost, Retry, Snooze, Suspended
from almanac._events.events import Event, NewEvent, Schedule
from almanac._events.job import Job
from almanac._events.records import JobAttempt, JobError, JobInfo
from almanac._keys.keys import Change, Entry
from almanac._pickles import accept_released_pickles as _accept_released_pickles
from almanac._pickles import use_public_module as _use_public_module
from almanac._steps.async_job import AsyncJob
from almanac._tasks.handle import AsyncHandle
from almanac._tasks.jobs import AsyncJobs, ListedJob
from almanac._tasks.queue import AsyncQueue
from almanac._tasks.stats import QueueStats
from almanac._tasks.task import AsyncTask, Call
from almanac._transactions.transaction import AsyncTransaction, PendingPublish
from almanac._worker.worker import AsyncWorker
from almanac._workflows.async_flow import AsyncFlow
from almanac._workflows.calls import Cancelled, Signal, StepError

__all__ = [
    "Almanac",
    "AlmanacError",
    "AsyncAlmanac",
    "AsyncFlow",
    "AsyncHandle",
    "AsyncJob",
    "AsyncJobs",
    "AsyncQueue",
    "AsyncTask",
    "AsyncTransaction",
    "AsyncWorker",
    "BlockingJob",
    "Call",
    "Cancelled",
    "Change",
    "Entry",
    "Event",
    "EventRef",
    "Flow",
    "GiveUp",
    "Handle",
    "Job",
    "JobAttempt",
    "JobError",
    "JobInfo",
    "JobLost",
    "Jobs",
    "JobsChanged",
    "ListedJob",
    "NewEvent",
    "PendingPublish",
    "Published",
    "Queue",
    "QueueStats",
    "Refusal",
    "Retry",
    "Schedule",
    "Signal",
    "Snooze",
    "StepError",
    "Suspended",
    "Task",
    "Transaction",
    "UnknownOutcomeError",
    "Worker",
    "quote",
]

_use_public_module(globals()[name] for name in __all__)
_accept_released_pickles()
