"""Only mypy reads this file. It fails if a line that is marked as an error has none."""

from typing_extensions import assert_type

from almanac import Almanac, AsyncAlmanac, AsyncFlow, Flow, JobError, JobInfo, JobsChanged, ListedJob, Signal, Task


def blocking(almanac: Almanac) -> None:
    mail = almanac.queue("mail")

    @mail.task(attempts=3)
    def welcome(user: int) -> str:
        return almanac.current_job().step("format", hex, user)

    assert_type(welcome.using(delay=1).enqueue(17).result(), str)
    assert_type(welcome.enqueue(user=17).info(), JobInfo)
    welcome.enqueue("17")  # type: ignore[arg-type]
    welcome.using(dealy=1)  # type: ignore[call-arg]
    remote: Task[[int], str] = mail.reference("welcome")
    remote.enqueue()  # type: ignore[call-arg]

    @mail.workflow()
    def onboard(flow: Flow, user: int) -> str:
        assert_type(flow.run_all("all", [welcome.prepare(user)]), list[str | JobError])
        assert_type(flow.all({"a": lambda: 1}), list[int])
        assert_type(flow.receive("confirmed"), Signal | None)
        assert_type(flow.step("by keyword", welcome, user=user), str)
        flow.step("wrong", welcome, "17", attempts=2)  # type: ignore[arg-type, call-arg]
        if user < 0:
            return flow.restart(-user)
        return flow.step("format", hex, user, attempts=2)

    assert_type(onboard.enqueue(17).result(), str)
    onboard.enqueue("17")  # type: ignore[arg-type]
    assert_type(onboard.using(id="a", unique="unfinished").signal_or_start("m", None, 17).result(), str)
    onboard.signal_or_start("m", None, "17")  # type: ignore[arg-type]
    onboard.using(unique=True)  # type: ignore[arg-type]

    assert_type(mail.jobs.count(state=["dead", "backoff"], task="welcome"), int)
    assert_type(next(mail.jobs.list(state="dead")), ListedJob)
    assert_type(mail.jobs.retry(state="dead"), JobsChanged)
    assert_type(mail.jobs.cancel(state="pending", key="ada").cancelling, int)
    mail.jobs.cancel(state="pending", key=None)  # type: ignore[arg-type]
    assert_type(mail.stats().ready, int)
    mail.set_limits(max_in_flihgt=1)  # type: ignore[call-arg]
    welcome.using(attempts=1, expires=60)
    almanac.serve([(mail, 4), (almanac.queue("reports"), 0.5)])
    almanac.serve({mail: 4})
    mail.jobs.delete(task="welcome")  # type: ignore[call-arg]
    mail.jobs.delete(state="pending")  # type: ignore[arg-type]

    @mail.task
    def bare_task(user: int) -> str:
        return hex(user)

    @mail.workflow
    def bare_workflow(flow: Flow, user: int) -> bytes:
        return b""

    assert_type(bare_task.enqueue(user=17).result(), str)
    assert_type(bare_workflow.enqueue(user=17).result(), bytes)
    bare_task.enqueue("17")  # type: ignore[arg-type]
    bare_workflow.enqueue("17")  # type: ignore[arg-type]
    mail.task("welcome")  # type: ignore[call-overload]
    mail.task(atempts=3)  # type: ignore[call-overload]
    mail.workflow(hex)  # type: ignore[arg-type]


async def asynchronous(almanac: AsyncAlmanac) -> None:
    @almanac.queue("mail").task()
    async def welcome(user: int) -> str:
        return await almanac.current_job().step("format", hex, user)

    assert_type(await (await welcome.enqueue(17)).result(), str)
    await welcome.enqueue("17")  # type: ignore[arg-type]

    @almanac.queue("mail").workflow()
    async def onboard(flow: AsyncFlow, user: int) -> str:
        return await flow.step("greet", welcome, user, cancellable=False)

    assert_type(await (await onboard.enqueue(17)).result(), str)
    assert_type(await (await onboard.signal_or_start("m", None, user=17)).result(), str)

    @almanac.queue("mail").task
    async def bare_task(user: int) -> str:
        return hex(user)

    @almanac.queue("mail").workflow
    async def bare_workflow(flow: AsyncFlow, user: int) -> bytes:
        return b""

    assert_type(await (await bare_task.enqueue(user=17)).result(), str)
    assert_type(await (await bare_workflow.enqueue(user=17)).result(), bytes)
    await bare_task.enqueue("17")  # type: ignore[arg-type]
    await bare_workflow.enqueue("17")  # type: ignore[arg-type]
    almanac.queue("mail").task(hex)  # type: ignore[arg-type]
