"""The pause, the limits and the statistics of a queue, and the explanation of its jobs."""

import os
import socket
import threading
from datetime import timedelta

import pytest
from workflows import TIMEOUT, fail

from almanac import AlmanacError, GiveUp, QueueStats, Snooze, api


def policy_of(almanac, name):
    return almanac.call(api.Groups.Describe, api.GroupsDescribeRequest(topic=name, group="workers")).group.policy


def test_pause_and_limits_survive_a_worker_that_states_none(almanac, name):
    queue = almanac.queue(name, ordered=True, max_in_flight=3)
    queue.pause()  # The queue does not exist yet.
    queue.set_limits(rate="30/m", max_in_flight=5, key_in_flight=1)
    queue.sync()
    policy = policy_of(almanac, name)
    assert (policy.paused, policy.rate_events, policy.max_in_flight, policy.key_in_flight) == (True, 0.5, 3, 1)

    queue.set_limits(max_in_flight=0)
    queue.resume()
    policy = policy_of(almanac, name)
    assert (policy.paused, policy.rate_events, policy.max_in_flight, policy.key_in_flight) == (False, 0.5, 0, 1)
    queue.set_limits(rate=0)
    assert policy_of(almanac, name).rate_events == 0


@pytest.mark.parametrize(
    "limits", [{}, {"rate": None}, {"rate": -1}, {"rate": "fast"}, {"max_in_flight": None}, {"attempts": 3}]
)
def test_invalid_limits_are_refused(proxy, proxied, name, limits):
    with pytest.raises((TypeError, ValueError), match=r"rate|0 for no limit"):
        proxied.queue(name).set_limits(**limits)
    assert not proxy.requests


def test_stats_of_a_missing_queue_are_zero_and_create_nothing(almanac, name):
    assert almanac.queue(name).stats() == QueueStats(0, 0, 0, 0, 0, timedelta(), False, 0, 0, 0)
    with pytest.raises(AlmanacError, match=r"^not_found"):
        almanac.call(api.Events.DescribeTopic, api.DescribeTopicRequest(name=name))


def test_stats_count_each_state_and_jobs_say_why_they_wait(almanac, name, until):
    queue = almanac.queue(name)
    release = threading.Event()
    blocked = queue.task(name="blocked")(lambda: release.wait(TIMEOUT))
    snoozing = queue.task(name="snoozing")(lambda: fail(Snooze(3600)))
    hopeless = queue.task(name="hopeless")(lambda: fail(GiveUp("no")))
    handles = [blocked.enqueue(), snoozing.enqueue(), snoozing.enqueue(), *(hopeless.enqueue() for _ in range(3))]
    with almanac.start_serving([queue]):
        until(lambda: [handle.info().status for handle in handles] == ["running", *["snoozed"] * 2, *["dead"] * 3])
        queue.pause()
        queue.set_limits(rate=2, max_in_flight=7, key_in_flight=8)
        ready = queue.enqueue_many(blocked.prepare() for _ in range(4))
        pending = queue.enqueue_many(blocked.using(delay=3600).prepare() for _ in range(5))
        until(lambda: queue.stats().oldest_ready)
        stats = queue.stats()
        reasons = [handle.info().waits_for for handle in (*handles[:2], ready[0], pending[0])]
        release.set()
    assert stats == QueueStats(5, 4, 1, 2, 3, stats.oldest_ready, True, 7, 2, 8)
    assert reasons == [None, "snooze", "pause", "due_time"]


def test_job_lists_its_attempts(almanac, name):
    queue = almanac.queue(name, backoff=0.001)
    handle = queue.task(name="t")(lambda: almanac.current_job().attempt == 3 or fail()).enqueue()
    assert handle.info().attempts == ()
    with almanac.start_serving([queue]):
        handle.result(TIMEOUT)
    attempts = handle.info().attempts
    assert [attempt.outcome for attempt in attempts] == ["failed", "failed", "succeeded"]
    assert [attempt.error.partition("\n")[0] for attempt in attempts] == ["LookupError: no stock"] * 2 + [""]
    assert {attempt.worker for attempt in attempts} == {f"{socket.gethostname()}:{os.getpid()}"}
    times = [time for attempt in attempts for time in (attempt.started, attempt.ended)]
    assert times == sorted(times)
