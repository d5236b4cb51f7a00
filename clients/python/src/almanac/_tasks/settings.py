"""What the code declares about a queue and its tasks, and how that reaches the cluster."""

import asyncio
import copy
import logging
import math
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, TypedDict, TypeVar

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._core.job_headers import MAX_ATTEMPTS, check_attempts, decode_attempts, encode_expires
from almanac._core.options import check_options
from almanac._core.values import Duration, duration_ms, encode_headers, time_limit
from almanac._core.warnings import warn_once
from almanac._events import schedules
from almanac._events.job import WORKFLOW_PREFIX, Job
from almanac._events.limits import MAX_DELAY_MS, Limits
from almanac._events.topics import override_existing, override_policy
from almanac._tasks.backend import Backend
from almanac._tasks.conversion import PLAIN, Converter
from almanac._tasks.cron import check_weekdays
from almanac._tasks.format import CRON_HEADER, GROUP
from almanac._transport.retry import RANGE_PATIENCE, is_outage

logger = logging.getLogger("almanac")

T = TypeVar("T")

CRON_OPTIONS = {"cron", "time_zone", "overlap", "expires"}

_DAY_MS = 86_400_000
_RETENTION_MS = 7 * _DAY_MS
_ATTEMPTS = 36  # With the default backoff, they last about a day.
_SPARE_DELIVERIES = 15
_DEFAULT_POLICY: dict[str, Any] = {"backoff_ms": 1000, "backoff_max_ms": 3_600_000}
_OLD_DEAD_RETENTION_MS = 30 * _DAY_MS  # The clients up to 0.5.0 gave it to a new queue.
_UNIT_SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


class _RetryOptions(TypedDict, total=False):
    attempts: int
    backoff: Duration
    max_backoff: Duration
    timeout: Duration | None


class TaskOptions(_RetryOptions, total=False):
    """The keyword arguments of `task`."""

    cron: str
    time_zone: str
    overlap: bool
    expires: Duration
    """It applies to the runs of the cron rule. An enqueued job gets its own from `using`."""


class QueueLimits(TypedDict, total=False):
    """The keyword arguments of `set_limits`."""

    rate: str | float
    max_in_flight: int
    key_in_flight: int


class QueueOptions(_RetryOptions, total=False):
    """The keyword arguments of `queue`.

    With `pydantic`, the annotations must resolve at run time, and both sides run the validators. In
    a worker, an invalid argument or result makes the job dead. Behind another decorator, pass all
    arguments, or pass them by keyword.

    Fields are stored by alias, or by name if only that reads back. A value that would read back as
    another is refused. Readers match names regardless of case and underscores. The unset fields of
    an argument have the sender's defaults, and are marked as unset after the worker's validators
    have run. Values without an annotation stay JSON. So does a result in `info()`, in middleware,
    and from a `reference` or a rebuilt handle.
    """

    rate: str
    max_in_flight: int
    key_in_flight: int
    ordered: bool
    ack_deadline: Duration
    retention: Duration
    dead_retention: Duration
    partitions: int
    pydantic: bool


@dataclass(frozen=True)
class _Task:
    function: Callable[..., Any]
    """It has the parameters that a job's arguments must fit."""
    run: Callable[..., Any]
    """That of a workflow takes no arguments, because it reads them itself."""
    converter: Converter
    limits: Limits
    schedule: api.ScheduleDefinition | None


class QueueSpec:
    """The part of a queue that the blocking client, the asyncio client and Django share."""

    def __init__(self, client: Backend, name: str, options: QueueOptions) -> None:
        if not isinstance(name, str) or not re.fullmatch(r"[^/\x00-\x1f]{1,255}", name):
            raise ValueError(f"a queue's name must have 1 to 255 characters and no slash, but is {name!r}")
        check_options(options, QueueOptions)
        self.client = client
        self.name = name
        self.options = options
        self.served = False
        self.synced_earlier = False
        """Whether this process replaces one, and so must not undo what has changed since then."""
        self.tasks: dict[str, _Task] = {}
        """The tasks and workflows, by their header `task`."""
        self.discover: Callable[[str], Callable[..., Any] | None] | None = None
        """Finds the tasks of a framework that has no list of them."""
        self.site_time_zone = ""
        """A framework's zone for new cron rules that state none. Stored rules keep their own."""
        self._policy = _stated_policy(options)
        self._retention_ms = duration_ms(options.get("retention", _RETENTION_MS / 1000))
        self._partitions = options.get("partitions")
        if self._partitions is not None and (not isinstance(self._partitions, int) or self._partitions < 1):
            raise ValueError(f"partitions must be a whole number of at least 1, but is {self._partitions!r}")
        self._default_limits = self._limits({})
        self._created = False

    @property
    def has_exclusive_keys(self) -> bool:
        """Whether a sleeping job blocks the later ones with its ordering key."""
        return bool(self.options.get("ordered"))

    def new_converter(self, task: str, function: Callable[..., Any] | None) -> Converter:
        if not self.options.get("pydantic"):
            return PLAIN
        from almanac._tasks.pydantic import converter  # Pydantic is optional.

        return converter(task, function)

    def add(
        self,
        header: str,
        function: Callable[..., Any],
        run: Callable[..., Any],
        converter: Converter,
        options: TaskOptions,
    ) -> None:
        check_options(options, TaskOptions)
        name = header.removeprefix(WORKFLOW_PREFIX)
        if header in self.tasks:
            kind = "task" if name == header else "workflow"
            raise ValueError(f"the queue {self.name!r} already has a {kind} {name!r}; give one of them another name=")
        if "cron" in options and _rule_name(header) in self._rules():
            raise ValueError(f"the task and the workflow {name!r} share one cron rule, so only one may have `cron`")
        if self.served and "cron" in options:
            raise ValueError(f"a worker applies cron rules at its start, so declare the task {name!r} before serving")
        self.tasks[header] = _Task(function, run, converter, self._limits(options), _schedule(header, options))

    def find(self, header: str) -> _Task | None:
        if header in self.tasks:
            return self.tasks[header]
        function = self.discover(header) if self.discover else None
        return _Task(function, function, PLAIN, self._default_limits, None) if function else None

    def limits_of(self, job: Job) -> Limits:
        task = self.tasks.get(job._task_header)
        declared = task.limits if task else self._default_limits
        return declared.with_attempts(decode_attempts(job.headers))

    def unstated_rule_of(self, job: Job) -> str | None:
        """Return the cron rule that has enqueued a job, if the code does not state it."""
        if CRON_HEADER not in job.headers:
            return None
        rule = _rule_name(job._task_header)
        return None if rule in self._rules() else rule

    async def create(self) -> None:
        """Create what is missing, as far as a producer may. Concurrent first uses take turns."""
        if self._created:
            return
        async with self.client._creation_lock(self.name):
            if self._created:
                return
            try:
                await self._open_topic()
                await self._open_group()
            except AlmanacError as error:
                if error.reason != "permission_denied":
                    raise
            self._created = True

    def forget_cluster(self) -> None:
        self.served = False
        self._created = False

    def note_failure(self, error: AlmanacError) -> None:
        """Let the next use create the queue again if it has been deleted."""
        if error.reason == "not_found":
            self._created = False

    @contextmanager
    def noting_failure(self) -> Iterator[None]:
        try:
            yield
        except AlmanacError as error:
            self.note_failure(error)
            raise

    async def use(
        self, action: Callable[[], Awaitable[T]], may_repeat: Callable[[AlmanacError], bool] = lambda _: True
    ) -> T:
        """Run an action that needs the queue to exist. Create a deleted queue again.

        The repetition has a new request ID. It never follows an attempt whose outcome is unknown,
        because the call then fails with `unknown_outcome` instead of `not_found`.
        """
        await self.create()
        try:
            return await action()
        except AlmanacError as error:
            self.note_failure(error)
            if error.reason != "not_found" or not may_repeat(error):
                raise
        await self.create()
        with self.noting_failure():
            return await action()

    async def alter(self, policy: api.GroupPolicy) -> None:
        """Change the stated fields of the group's policy."""
        request = api.GroupsAlterRequest(topic=self.name, group=GROUP, policy=policy)
        await self.use(lambda: self.client._write(api.Groups.Alter, request))

    async def sync(self, *, prune: bool = False) -> None:
        """Apply the stated settings and cron rules. It writes only what differs."""
        await self.sync_settings()
        await self.sync_rules(prune=prune)

    async def sync_for_workers(self) -> None:
        """Like `sync`, but leave the rules to the workers if a range is unavailable."""
        await self.sync_settings()
        try:
            await asyncio.wait_for(self.sync_rules(), RANGE_PATIENCE)
        except asyncio.TimeoutError:
            pass
        except AlmanacError as error:
            if not is_outage(error):
                raise

    async def sync_settings(self) -> None:
        topic = await self._open_topic()
        self._warn_about(topic)
        if "retention" in self.options and topic.retention_ms != self._retention_ms:
            request = api.AlterTopicRequest(name=self.name, retention_ms=self._retention_ms)
            await self.client._write(api.Events.AlterTopic, request)
        await self._sync_group()
        self._created = True

    def _warn_about(self, topic: api.Topic) -> None:
        if self._partitions and self._partitions != topic.partitions:
            warn_once(
                f"The queue {self.name!r} exists with {topic.partitions} partitions instead of {self._partitions}, "
                "which cannot change; state the existing value, or use another name"
            )
        if "retention" not in self.options and not topic.retention_ms and not topic.retention_bytes:
            warn_once(
                f"The queue {self.name!r} keeps its finished jobs forever; give it retention=timedelta(days=7), "
                "or retention=0 if that is intended"
            )

    def _limits(self, own: TaskOptions) -> Limits:
        attempts = check_attempts(own.get("attempts", self.options.get("attempts", _ATTEMPTS)))
        timeout = time_limit(own.get("timeout", self.options.get("timeout")))
        backoff = _stated_backoff(own)
        policy = override_policy(override_policy(_DEFAULT_POLICY, self._policy), backoff)
        if policy["backoff_ms"] > policy["backoff_max_ms"]:
            raise ValueError("backoff must not exceed max_backoff")
        return Limits(timeout, attempts, policy["backoff_ms"], policy["backoff_max_ms"], has_own_backoff=bool(backoff))

    def _counts(self, at_least: int) -> dict[str, Any]:
        """Return the group's limits under which each task can use all its attempts."""
        all_limits = [self._default_limits, *(task.limits for task in self.tasks.values())]
        attempts = max(at_least, *(limits.attempts or 0 for limits in all_limits))
        return {"max_attempts": attempts, "max_deliveries": min(attempts + _SPARE_DELIVERIES, MAX_ATTEMPTS)}

    async def _open_topic(self) -> api.Topic:
        try:  # Unlike creating, this needs no permission to manage.
            describe = api.DescribeTopicRequest(name=self.name)
            return (await self.client._session.call(api.Events.DescribeTopic, describe)).topic
        except AlmanacError as error:
            if error.reason != "not_found":
                raise
        create = api.CreateTopicRequest(
            name=self.name, partitions=self._partitions, retention_ms=self._retention_ms, if_not_exists=True
        )
        return (await self.client._write(api.Events.CreateTopic, create)).topic

    async def _open_group(self) -> api.GroupPolicy:
        policy = api.GroupPolicy(**override_policy(_DEFAULT_POLICY, self._policy) | self._counts(_ATTEMPTS))
        start = api.GroupStart(rule=api.START_RULE_EARLIEST)
        request = api.GroupsCreateRequest(topic=self.name, group=GROUP, start=start, policy=policy, if_not_exists=True)
        return (await self.client._write(api.Groups.Create, request)).group.policy

    async def _sync_group(self) -> None:
        existing = await self._open_group()
        wanted = override_existing(existing, self._policy)
        if self.has_exclusive_keys and existing.key_in_flight > 1:
            wanted.setdefault("key_in_flight", 0)  # That limit contradicts the order.
        if existing.dead_retention_ms == _OLD_DEAD_RETENTION_MS:
            wanted.setdefault("dead_retention_ms", 0)
        changes = {field: value for field, value in wanted.items() if value != getattr(existing, field)}
        # They are only raised, because another worker may have a task with more attempts.
        changes |= {field: count for field, count in self._counts(1).items() if count > getattr(existing, field)}
        if changes:
            logger.info("The queue %r gets the settings %s", self.name, changes)
            request = api.GroupsAlterRequest(topic=self.name, group=GROUP, policy=api.GroupPolicy(**changes))
            await self.client._write(api.Groups.Alter, request)

    async def sync_rules(self, *, prune: bool = False) -> None:
        stated = self._rules()
        for name, rule in stated.items():
            stored = await self._stored_schedule(name)
            definition = copy.copy(rule)
            definition.time_zone = rule.time_zone or self._unstated_time_zone(stored)
            if _normalize(stored) != _normalize(definition):
                await schedules.put(self.client._session, self.name, name, definition)
        async for schedule in self.client.list_schedules(self.name):
            if schedule.name in stated or not schedule.name.startswith("task."):
                continue
            stored = await self._stored_schedule(schedule.name)
            if not any(header.name == CRON_HEADER for header in stored.headers):
                continue
            if prune:
                await self.client.delete_schedule(self.name, schedule.name)
                logger.info("The cron rule %r of the queue %r is deleted", schedule.name, self.name)
            else:
                message = "The queue %r has the cron rule %r, which this code lacks; prune it if it is obsolete"
                logger.warning(message, self.name, schedule.name)

    def _unstated_time_zone(self, stored: api.ScheduleDefinition) -> str:
        if not self.site_time_zone:
            return "UTC"
        return stored.time_zone if stored.cron else self.site_time_zone

    def _rules(self) -> dict[str, api.ScheduleDefinition]:
        return {_rule_name(header): task.schedule for header, task in self.tasks.items() if task.schedule}

    async def _stored_schedule(self, name: str) -> api.ScheduleDefinition:
        request = api.SchedulesGetRequest(topic=self.name, name=name)
        try:
            return (await self.client._session.call(api.Schedules.Get, request)).schedule.definition
        except AlmanacError as error:
            if error.reason != "not_found":
                raise
            return api.ScheduleDefinition()


def _stated_policy(options: QueueOptions) -> dict[str, Any]:
    policy: dict[str, Any] = _stated_backoff(options)
    for name in "max_in_flight", "key_in_flight":
        if (count := options.get(name)) is not None:
            policy[name] = _checked_count(name, count)
    if "ack_deadline" in options:
        policy["ack_deadline_ms"] = duration_ms(options["ack_deadline"])
    if "dead_retention" in options:
        policy["dead_retention_ms"] = duration_ms(options["dead_retention"])
    if "ordered" in options:
        policy["mode"] = api.GROUP_MODE_ORDERED if options["ordered"] else api.GROUP_MODE_SHARED
    if "rate" in options:
        policy["rate_events"] = _parse_rate(options["rate"])
    return policy


def encode_limits(limits: QueueLimits) -> api.GroupPolicy:
    check_options(limits, QueueLimits)
    if not limits:
        raise TypeError("set_limits needs `rate`, `max_in_flight` or `key_in_flight`")
    policy: dict[str, Any] = {name: _checked_count(name, count) for name, count in limits.items() if name != "rate"}
    if "rate" in limits:
        rate = limits["rate"]
        is_number = isinstance(rate, int | float) and 0 <= rate < math.inf
        policy["rate_events"] = rate if is_number else _parse_rate(rate)
    return api.GroupPolicy(**policy)


def _checked_count(name: str, count: object) -> int:
    if not isinstance(count, int) or count < 0:
        raise ValueError(f"{name} is {count!r}; use a whole number such as 20, or 0 for no limit")
    return count


def _parse_rate(text: object) -> float:
    """Return the number of jobs per second."""
    rate = re.fullmatch(r"(\d+(?:\.\d+)?)/([smhd])", str(text))
    if not rate:
        raise ValueError(f"a rate must look like '100/s', '5/m', '10/h' or '1/d', but is {text!r}; '0/s' is no limit")
    return float(rate[1]) / _UNIT_SECONDS[rate[2]]


def _stated_backoff(options: _RetryOptions) -> dict[str, int]:
    policy = {}
    if "backoff" in options:
        policy["backoff_ms"] = duration_ms(options["backoff"])
    if "max_backoff" in options:
        policy["backoff_max_ms"] = duration_ms(options["max_backoff"])
    if not all(0 < delay <= MAX_DELAY_MS for delay in policy.values()):
        raise ValueError("backoff and max_backoff must be positive, and at most 365 days")
    return policy


def _rule_name(header: str) -> str:
    """A task that becomes a workflow keeps its rule, so that no run is doubled."""
    return f"task.{header.removeprefix(WORKFLOW_PREFIX)}"


def _schedule(task: str, options: TaskOptions) -> api.ScheduleDefinition | None:
    if "cron" not in options:
        if "expires" in options:
            raise ValueError(
                "the `expires` of a task applies only to its cron runs, and needs `cron`; "
                "state it on the enqueue, as in `using(expires=...).enqueue()`"
            )
        if stated := options.keys() & CRON_OPTIONS:
            raise ValueError(f"`{min(stated)}` needs `cron`")
        return None
    check_weekdays(options["cron"])
    expiry = encode_expires(options.get("expires"))
    headers = encode_headers({"task": task, CRON_HEADER: "1", **expiry})
    return api.ScheduleDefinition(
        cron=options["cron"],
        time_zone=options.get("time_zone"),
        no_overlap=not options.get("overlap", True),
        headers=headers,
    )


def _normalize(rule: api.ScheduleDefinition) -> api.ScheduleDefinition:
    """Remove the differences in spelling that the cluster does not store."""
    fields = rule.cron.split()
    any_year = fields[6:] == ["*"]
    normalized = copy.copy(rule)
    normalized.cron = " ".join(fields[:6] if any_year else fields)
    normalized.time_zone = (rule.time_zone or "UTC").lower()
    return normalized
