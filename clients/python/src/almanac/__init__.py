"""The client for Almanac, a distributed key-value store with an event scheduler."""

from almanac._async_tasks import AsyncQueue
from almanac._blocking import Almanac, Worker
from almanac._blocking_job import BlockingJob, Transaction
from almanac._blocking_tasks import Handle, Queue, Task
from almanac._client import AsyncAlmanac
from almanac._encoding import quote
from almanac._errors import AlmanacError, Refusal, UnknownOutcomeError
from almanac._events import Event, NewEvent, Schedule
from almanac._handle import AsyncHandle
from almanac._job import Job
from almanac._keys import Change, Entry
from almanac._published import EventRef, Published
from almanac._records import JobError, JobInfo
from almanac._steps import AsyncJob
from almanac._task import AsyncTask, Call
from almanac._transaction import AsyncTransaction, PendingPublish
from almanac._verdicts import GiveUp, JobLost, Snooze, Suspended
from almanac._worker import AsyncWorker

__all__ = [
    "Almanac",
    "AlmanacError",
    "AsyncAlmanac",
    "AsyncHandle",
    "AsyncJob",
    "AsyncQueue",
    "AsyncTask",
    "AsyncTransaction",
    "AsyncWorker",
    "BlockingJob",
    "Call",
    "Change",
    "Entry",
    "Event",
    "EventRef",
    "GiveUp",
    "Handle",
    "Job",
    "JobError",
    "JobInfo",
    "JobLost",
    "NewEvent",
    "PendingPublish",
    "Published",
    "Queue",
    "Refusal",
    "Schedule",
    "Snooze",
    "Suspended",
    "Task",
    "Transaction",
    "UnknownOutcomeError",
    "Worker",
    "quote",
]
