"""Counts, lists and changes of a queue's jobs."""

import asyncio

import pytest
from workflows import TIMEOUT, error_of, fail

from almanac import AlmanacError, AsyncAlmanac, GiveUp, JobsChanged, NewEvent, api


def answer(response):
    return lambda *_: (200, response.SerializeToString())


def test_dead_jobs_are_counted_listed_retried_and_deleted_by_task(almanac, name):
    queue = almanac.queue(name)
    broken = True
    mail = queue.task(name="mail")(lambda user: fail(GiveUp("no mailbox")) if broken else user)
    order = queue.workflow(name="order")(lambda flow: fail())
    with almanac.start_serving([queue]):
        handles = [mail.using(key="ada").enqueue(17), order.enqueue(), order.enqueue()]
        for handle in handles:
            error_of(handle)
        mail.using(delay=3600).enqueue(18)
        assert queue.jobs.count(state="dead") == 3
        assert queue.jobs.count(state=["dead", "pending"], task="mail") == 2
        assert [job.task for job in queue.jobs.list(state="dead", task="order")] == ["order"] * 2
        [job] = queue.jobs.list(state="dead", task="mail")
        assert (job.handle, job.state, job.error, job.json()) == (str(handles[0]), "dead", "no mailbox", {"args": [17]})
        assert job.due <= job.ended
        assert almanac.get_job(name, "workers", job.ref).status == "dead"

        assert queue.jobs.delete(state="dead", task="order") == JobsChanged(2, {})
        broken = False
        assert queue.jobs.retry(state=["dead", "backoff"]) == JobsChanged(1, {})
        assert handles[0].result(TIMEOUT) == 17
    for change in queue.jobs.retry, queue.jobs.delete:
        with pytest.raises(ValueError, match="one or more of dead"):
            change(state="pending")
    assert queue.jobs.count(state="dead") == 0
    assert [job.id for job in queue.jobs.list(state="succeeded")] == [handles[0].id]


def test_lists_page_by_themselves(almanac, proxy, name):
    async def main():
        async with AsyncAlmanac(proxy.endpoint) as client:
            return [job async for job in client.queue(name).jobs.list(state="ready")]

    almanac.queue(name).sync()
    almanac.publish_many(name, [NewEvent(number) for number in range(250)])
    jobs = asyncio.run(main())
    assert sorted(job.json() for job in jobs) == list(range(250))
    assert len(proxy.bodies("List")) > 1
    assert (jobs[0].handle, jobs[0].task) == (None, "")
    assert list(almanac.queue(name).jobs.list(state="ready")) == jobs


def test_counts_and_lists_follow_the_tokens_of_empty_pages(proxy, proxied, name):
    count, page = api.JobsCountResponse, api.JobsListResponse
    proxy.script("Count", *map(answer, [count(count=2, token=b"a"), count(token=b"b"), count(count=3)]))
    proxy.script("List", *map(answer, [page(token=b"a"), page(jobs=[api.Job(state=api.JOB_STATE_DEAD)])]))
    assert proxied.queue(name).jobs.count(state="dead") == 5
    assert [api.JobsCountRequest.FromString(body).token for body in proxy.bodies("Count")] == [b"", b"a", b"b"]
    assert len(list(proxied.queue(name).jobs.list(state="dead"))) == 1


def test_change_adds_up_its_batches_and_reports_them_after_an_error(proxy, proxied, name):
    def batch(token):
        return answer(api.JobsChangeResponse(changed=2, left=[api.JobsLeft(reason="gone", count=1)], token=token))

    jobs = proxied.queue(name).jobs
    proxy.script("Change", batch(b"a"), lambda *_: None, batch(b""))
    assert jobs.retry(state="dead") == JobsChanged(4, {"gone": 2})
    assert [api.JobsChangeRequest.FromString(body).token for body in proxy.bodies("Change")] == [b"", b"a", b"a"]

    proxy.script("Change", batch(b"a"), lambda *_: (403, b'{"error": "denied", "reason": "permission_denied"}'))
    with pytest.raises(AlmanacError) as raised:
        jobs.delete(state="dead")
    assert raised.value.changed == JobsChanged(2, {"gone": 1})


@pytest.mark.parametrize(
    "selector",
    [
        *({"state": state} for state in ([], None, "", "unspecified")),
        *({"state": "dead", "key": key} for key in (None, "", b"")),
        {"state": "dead", "task": ""},
    ],
)
def test_empty_selector_never_means_everything(proxy, proxied, name, selector):
    jobs = proxied.queue(name).jobs
    for call in jobs.count, jobs.retry, jobs.delete, lambda **selector: list(jobs.list(**selector)):
        with pytest.raises(ValueError, match="must be"):
            call(**selector)
    cancellable = {name: "ready" if value == "dead" else value for name, value in selector.items()}
    for selection in cancellable, {"state": "ready", "task": None}:
        with pytest.raises(ValueError, match="must be"):
            jobs.cancel(**selection)
    assert not proxy.requests


def test_missing_queue_has_no_jobs_and_is_not_created(almanac, name):
    jobs = almanac.queue(name).jobs
    assert jobs.count(state="dead") == 0
    assert list(jobs.list(state="dead")) == []
    for change in jobs.retry, jobs.delete:
        assert change(state="dead") == JobsChanged(0, {})
    assert jobs.cancel(state="ready") == JobsChanged(0, {})
    with pytest.raises(AlmanacError, match=r"^not_found"):
        almanac.call(api.Events.DescribeTopic, api.DescribeTopicRequest(name=name))


def test_topic_with_jobs_but_without_the_group_does_not_count_zero(almanac, name):
    jobs = almanac.queue(name).jobs
    almanac.create_topic(name)
    assert jobs.count(state="ready") == 0
    almanac.publish(name, b"")
    for call in jobs.count, jobs.cancel, lambda **selector: list(jobs.list(**selector)):
        with pytest.raises(AlmanacError, match=r"^not_found"):
            call(state="ready")


@pytest.mark.parametrize("state", ["dead", ["ready", "dead"]])
def test_cancel_refuses_dead_jobs(almanac, name, state):
    with pytest.raises(ValueError, match=r"use `jobs\.delete` for dead jobs"):
        almanac.queue(name).jobs.cancel(state=state)


def test_cancel_selects_by_task_and_key(almanac, name):
    queue = almanac.queue(name)
    for task, key in ("mail", "ada"), ("mail", "ada"), ("mail", "bob"), ("mail", None), ("sms", "ada"):
        queue.reference(task).using(key=key, delay=3600).enqueue()
    assert queue.jobs.count(state="pending", key="ada") == 3
    assert queue.jobs.cancel(state="pending", task="mail", key="ada") == JobsChanged(2, {})
    assert [job.task for job in queue.jobs.list(state="pending", key=b"ada")] == ["sms"]
    assert queue.jobs.count(state="pending") == 3


@pytest.mark.parametrize(("force", "result"), [(False, JobsChanged(0, {}, cancelling=1)), (True, JobsChanged(1, {}))])
def test_cancel_lets_workflows_clean_up_unless_it_is_forced(almanac, name, until, force, result):
    queue = almanac.queue(name)
    sleeper = queue.workflow(name="sleeper")(lambda flow: flow.sleep("long", 3600))
    with almanac.start_serving([queue]):
        handle = sleeper.enqueue()
        until(lambda: handle.info().status == "snoozed")
        assert queue.jobs.cancel(state="snoozed", force=force) == result
        error_of(handle, "cancelled")
