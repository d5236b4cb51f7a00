"""An ID names one job for each ordering key."""

import pytest
from workflows import TIMEOUT

from almanac import AlmanacError

DAY = 86_400


def test_bare_id_finds_its_job_under_any_key(almanac, name):
    queue = almanac.queue(name)
    echo = queue.task(name="echo")(lambda n: n)
    with almanac.start_serving([queue]):
        for n in range(8):
            paid, due = f"paid-{n}", f"due-{n}"
            handle = echo.using(id=paid, key=f"k{n}", delay=DAY).enqueue(n)
            almanac.transaction(lambda tx, id=paid: tx.cancel(name, id=id, if_unfinished=True))
            assert handle.info().status == "cancelled"

            echo.using(id=due, key=f"k{n}", delay=DAY).enqueue(n)
            assert almanac.get_job(name, "workers", id=due).status == "pending"
            assert almanac.send_signal(name, "s", id=due) == "sent"
            assert almanac.reschedule(name, id=due, delay=0) == "moved"
            assert almanac.result(name, "workers", id=due, timeout=TIMEOUT) == n


def test_handle_never_searches_and_several_matches_are_refused(almanac, name):
    report = almanac.queue(name, partitions=1).reference("report").using(id="report", delay=DAY)
    ann = report.using(key="ann").enqueue()
    handle = almanac.handle(f"{name}/report")
    assert (handle.info().status, handle.cancel()) == ("unknown", "not_found")
    almanac.transaction(lambda tx: handle.cancel(transaction=tx))

    assert not report.using(key="bob").enqueue().duplicate
    with pytest.raises(AlmanacError, match="names several jobs"):
        almanac.cancel(name, id="report")
    with pytest.raises(AlmanacError, match="names several jobs"):
        almanac.result(name, "workers", id="report", timeout=TIMEOUT)
    assert ann.info().status == "pending"


def test_id_of_another_task_is_refused(almanac, name):
    queue = almanac.queue(name)
    queue.reference("invoice").using(id="order").enqueue()
    with pytest.raises(AlmanacError, match="another task") as refusal:
        queue.reference("receipt").using(id="order").enqueue()
    assert refusal.value.reason == "invalid_argument"


@pytest.mark.parametrize("options", [{}, {"replace": True}, {"unique": "unfinished"}], ids=str)
def test_repeated_step_revives_no_cancelled_job_but_can_cancel_and_enqueue(almanac, name, options):
    queue = almanac.queue(name, backoff=0.001)
    renew = queue.reference("renew").using(delay=DAY)
    handles = {id: almanac.handle(f"{name}/{id}") for id in ("cancelled", "alone", "in-tx")}

    def enqueue():
        handles["alone"].cancel()
        almanac.transaction(lambda tx: tx.cancel(name, id="in-tx", if_unfinished=True))
        for id in handles:
            renew.using(id=id, **options).enqueue()
        if almanac.current_job().attempt == 1:
            raise RuntimeError("broken")

    @queue.task(name="parent")
    def parent():
        try:
            almanac.current_job().step("enqueue", enqueue)
        except RuntimeError:
            handles["cancelled"].cancel()
            raise

    with almanac.start_serving([queue]):
        parent.enqueue().result(TIMEOUT)
    assert [handle.info().status for handle in handles.values()] == ["cancelled", "pending", "pending"]
    assert not renew.using(id="cancelled").enqueue().duplicate


def test_step_signals_a_new_workflow_after_a_cancel(almanac, name):
    queue = almanac.queue(name, backoff=0.001)
    chat = queue.reference("chat", workflow=True).using(id="chat", delay=DAY)

    def send():
        handle = chat.signal_or_start("message", 1)
        if almanac.current_job().attempt == 1:
            raise RuntimeError("broken")
        return handle.duplicate

    @queue.task(name="parent")
    def parent():
        try:
            return almanac.current_job().step("send", send)
        except RuntimeError:
            almanac.handle(f"{name}/chat").cancel()
            raise

    with almanac.start_serving([queue]):
        assert parent.enqueue().result(TIMEOUT) is False
