"""A call never mistakes one job for another that has had its ID."""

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
