"""The statistics of a queue."""

from dataclasses import dataclass
from datetime import timedelta

from almanac import api
from almanac._core.errors import AlmanacError
from almanac._tasks.format import GROUP
from almanac._transport.session import Session


@dataclass(frozen=True, slots=True)
class QueueStats:
    """The numbers of a queue's jobs, and the limits that the cluster applies; 0 is no limit."""

    pending: int
    """The jobs that are not due yet."""
    ready: int
    """The jobs that wait only for a worker, a limit, the end of a pause, or their key."""
    running: int
    delayed: int
    """The jobs that are in backoff or snoozed, including workflows that wait."""
    dead: int
    oldest_ready: timedelta
    """For how long the oldest ready job has been ready; zero if there is none."""
    paused: bool
    max_in_flight: int
    rate: float
    """The limit of jobs per second."""
    key_in_flight: int


async def read_stats(session: Session, queue: str) -> QueueStats:
    try:
        stats = await session.call(api.Jobs.Stats, api.JobsStatsRequest(topic=queue, group=GROUP))
    except AlmanacError as error:
        if error.reason != "not_found":
            raise
        stats = api.JobsStatsResponse()
    return QueueStats(
        pending=stats.pending,
        ready=stats.ready,
        running=stats.running,
        delayed=stats.delayed,
        dead=stats.dead,
        oldest_ready=timedelta(milliseconds=stats.oldest_ready_ms),
        paused=stats.policy.paused,
        max_in_flight=stats.policy.max_in_flight,
        rate=stats.policy.rate_events,
        key_in_flight=stats.policy.key_in_flight,
    )
