"""The client for Almanac, a distributed key-value store with an event scheduler."""

from almanac._blocking import Almanac, BlockingJob, Transaction, Worker
from almanac._client import AsyncAlmanac
from almanac._encoding import quote
from almanac._errors import AlmanacError, Refusal, UnknownOutcomeError
from almanac._events import Event, EventRef, NewEvent, Published, Schedule
from almanac._job import GiveUp, Job, JobLost, Snooze, Suspended
from almanac._keys import Change, Entry
from almanac._records import JobError, JobInfo
from almanac._steps import AsyncJob
from almanac._transaction import AsyncTransaction, PendingPublish
from almanac._worker import AsyncWorker

__all__ = [
    "Almanac",
    "AlmanacError",
    "AsyncAlmanac",
    "AsyncJob",
    "AsyncTransaction",
    "AsyncWorker",
    "BlockingJob",
    "Change",
    "Entry",
    "Event",
    "EventRef",
    "GiveUp",
    "Job",
    "JobError",
    "JobInfo",
    "JobLost",
    "NewEvent",
    "PendingPublish",
    "Published",
    "Refusal",
    "Schedule",
    "Snooze",
    "Suspended",
    "Transaction",
    "UnknownOutcomeError",
    "Worker",
    "quote",
]
