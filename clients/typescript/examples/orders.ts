// A workflow with timeouts: an unpaid order gets a reminder after a day, and is cancelled two days
// later.
import type { Almanac, Duration, Transaction, Worker } from "@almanacdb/client";

type State = "placed" | "reminded" | "paid" | "cancelled";

/**
 * Sets an order's state and starts its timeout, which is skipped if the state has changed by then.
 * Both happen in one transaction, so that no order is left without a timeout.
 */
function enter(tx: Transaction, order: string, state: State, timeout: Duration): void {
  tx.put(order, state);
  tx.publish("timeouts", order, { delay: timeout, onlyIf: `${JSON.stringify(order)} value = ${state}` });
}

export function place(almanac: Almanac, order: string): Promise<void> {
  return almanac.transaction((tx) => enter(tx, order, "placed", "1d"));
}

export function pay(almanac: Almanac, order: string): Promise<void> {
  return almanac.transaction(async (tx) => {
    const state = (await tx.get(order))?.text();
    if (state === undefined || state === "cancelled") throw new Error(`${order} cannot be paid`);
    tx.put(order, "paid");
  });
}

/** Starts a worker that acks each timeout in the transaction that moves its order on. */
export async function handleTimeouts(almanac: Almanac): Promise<Worker> {
  await almanac.createTopic("timeouts");
  return almanac.workInTransaction("timeouts", "orders", async (job, tx) => {
    const order = job.text();
    const state = (await tx.get(order))?.text(); // the payment may have arrived since the timeout fell due
    if (state === "placed") enter(tx, order, "reminded", "2d");
    else if (state === "reminded") tx.put(order, "cancelled");
  });
}
