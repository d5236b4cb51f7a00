"""A call never mistakes one job for another that has had its ID."""

from unittest.mock import Mock

import pytest
from workflows import TIMEOUT

from almanac import AlmanacError

DAY = 86_400


@pytest.mark.parametrize("in_transaction", [False, True])
def test_step_enqueues_again_after_it_has_undone_its_enqueue(almanac, name, in_transaction):
    queue = almanac.queue(name, backoff=0.01)
    pay = queue.reference("pay").using(id="pay", delay=DAY)
    duplicates = []

    def book():
        handle = pay.enqueue()
        duplicates.append(handle.duplicate)
        if len(duplicates) > 1:
            return
        if in_transaction:
            almanac.transaction(lambda tx: tx.cancel(name, id="pay"))
        else:
            handle.cancel()
        raise RuntimeError("the rest of the step has failed")

    parent = queue.task(name="parent")(lambda: almanac.current_job().step("book", book))
    with almanac.start_serving([queue]):
        parent.enqueue().result(TIMEOUT)
    assert duplicates == [False, False]
    assert almanac.cancel(name, id="pay") == "cancelled"


@pytest.mark.parametrize("replace", [False, True])
def test_handle_from_the_outbox_returns_no_earlier_result(almanac, name, replace):
    queue = almanac.queue(name)
    echo = queue.task(name="echo")(lambda n: n).using(id="a", replace=replace)
    with almanac.start_serving([queue]):
        assert echo.enqueue(1).result(TIMEOUT) == 1
    handle = echo.using(database=Mock(spec=["cursor"], autocommit=False)).enqueue(2)
    with pytest.raises(AlmanacError, match="may name an earlier job"):
        handle.result(TIMEOUT)
