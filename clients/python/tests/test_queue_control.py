"""The pause, the limits and the statistics of a queue, and the explanation of its jobs."""

import pytest

from almanac import api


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
