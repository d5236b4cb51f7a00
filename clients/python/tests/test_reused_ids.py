"""A call never mistakes one job for another that has had its ID."""

from unittest.mock import Mock

import pytest
from workflows import TIMEOUT

from almanac import AlmanacError

DAY = 86_400


def test_bare_id_passes_over_a_cancelled_job_except_in_a_step(almanac, name):
    queue = almanac.queue(name, attempts=1)
    pay = queue.reference("pay").using(id="pay", delay=DAY)
    pay.using(key="ann").enqueue().cancel()
    pay.using(key="bob").enqueue()

    def cancel():
        with pytest.raises(AlmanacError, match="names several jobs"):
            almanac.cancel(name, id="pay")
        with pytest.raises(AlmanacError, match="names several jobs"):
            almanac.transaction(lambda tx: tx.cancel(name, id="pay"))

    parent = queue.task(name="parent")(lambda: almanac.current_job().step("cancel", cancel))
    with almanac.start_serving([queue]):
        parent.enqueue().result(TIMEOUT)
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
