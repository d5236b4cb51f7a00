"""A workflow with timeouts: an unpaid order gets a reminder after a day, and is cancelled two days
later. Start `almanac dev`, run this program, and then run `almanac dev advance 2d` twice.
"""

import sys
from datetime import timedelta

from almanac import Almanac, Job, Transaction, quote


def enter(tx: Transaction, order: str, state: str, timeout: timedelta) -> None:
    """Set an order's state and start its timeout, which is skipped if the state changes first."""
    tx.put(order, state)
    tx.publish("timeouts", order, delay=timeout, only_if=f"{quote(order)} value = {state}")


def state_of(tx: Transaction, order: str) -> str | None:
    entry = tx.get(order)
    return entry.text() if entry else None


def place(tx: Transaction, order: str) -> None:
    enter(tx, order, "placed", timedelta(days=1))


def pay(tx: Transaction, order: str) -> None:
    if state_of(tx, order) in (None, "cancelled"):
        raise ValueError(f"{order} cannot be paid")
    tx.put(order, "paid")


def time_out(job: Job, tx: Transaction) -> None:
    order = job.text()
    match state_of(tx, order):  # The payment may have arrived since the timeout fell due.
        case "placed":
            enter(tx, order, "reminded", timedelta(days=2))
        case "reminded":
            tx.put(order, "cancelled")


def main(endpoint: str = "localhost:7402") -> None:
    with Almanac(endpoint) as almanac:
        almanac.create_topic("timeouts")
        start = almanac.revision() + 1
        almanac.transaction(lambda tx: place(tx, "orders/1"))
        almanac.transaction(lambda tx: place(tx, "orders/2"))
        almanac.transaction(lambda tx: pay(tx, "orders/2"))
        with almanac.start_worker("timeouts", "orders", almanac.transactional(time_out)):
            for change in almanac.watch(prefix="orders/", from_revision=start):
                print(change.key.decode(), "is", change.text(), flush=True)
                if change.text() == "cancelled":
                    return


if __name__ == "__main__":
    main(*sys.argv[1:])
