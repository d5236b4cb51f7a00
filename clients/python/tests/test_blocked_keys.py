from almanac import GiveUp, api


def fail(gives_up):
    raise GiveUp("the user is unknown") if gives_up else OSError("the database is down")


def test_dead_job_blocks_its_key_unless_its_handler_gave_up(almanac, name, until):
    queue = almanac.queue(name, ordered=True, attempts=1)
    task = queue.task()(fail)

    @queue.workflow()
    def workflow(flow, gives_up):
        if gives_up:
            fail(True)
        flow.step("write", lambda: fail(False))

    almanac.start_serving([queue])
    task.using(key="task").enqueue(False)
    task.using(key="task gives up").enqueue(True)
    workflow.using(key="workflow").enqueue(False)
    workflow.using(key="workflow gives up").enqueue(True)

    request = api.JobsListRequest(topic=name, group="workers", state=api.JOB_STATE_DEAD)
    until(lambda: len(almanac.call(api.Jobs.List, request).jobs) == 4)
    dead = almanac.call(api.Jobs.List, request).jobs
    assert {job.event.ordering_key for job in dead if job.blocks_key} == {b"task", b"workflow"}
