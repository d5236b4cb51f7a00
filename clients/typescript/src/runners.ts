import { checkHandler, checkResult } from "./callbacks.js";
import type { Connection } from "./connection.js";
import { AlmanacError } from "./errors.js";
import { DeliveryAction } from "./gen/almanac/v1/events_pb.js";
import { type Job, Snooze } from "./job.js";
import { isOutage } from "./retry.js";
import { type Transaction, type TransactionRun, transact } from "./transaction.js";
import type { Update } from "./updater.js";

/** Identifies a delivery in a transaction's ack. */
export interface Receipt {
  readonly topic: string;
  readonly group: string;
  readonly id: string;
}

/** The state of one call of a runner. */
export interface Run {
  running: boolean;
  /** Set once the job has exceeded its time limit. */
  timeoutError?: AlmanacError;
}

/** Runs a job's handler, and returns the update to report, or undefined if there is none. */
export type Runner<T> = (job: Job<T>, receipt: Receipt, run: Run) => Promise<Update | undefined>;

export function ackOnReturn<T>(handler: (job: Job<T>) => unknown): Runner<T> {
  checkHandler(handler);
  return async (job) => {
    checkResult(await handler(job));
    return { action: DeliveryAction.ACK };
  };
}

export function ackInTransaction<T>(
  connection: Connection,
  keyspace: string,
  handler: (job: Job<T>, tx: Transaction) => unknown,
): Runner<T> {
  checkHandler(handler);
  return async (job, { topic, group, id }, run) => {
    let returned = false;
    const body = async (tx: TransactionRun): Promise<void> => {
      returned = false;
      if (run.timeoutError) throw run.timeoutError;
      tx.ack(topic, group, id);
      checkResult(await handler(job, tx));
      if (run.timeoutError) throw run.timeoutError; // The cluster would accept the late ack.
      returned = true;
    };
    try {
      await transact(connection, keyspace, body, {});
    } catch (error) {
      // The ack is the commit's first item. If it is refused, the job is already settled or lost,
      // unless the group is at a limit.
      const refused = returned && error instanceof AlmanacError ? error.refused : undefined;
      if (refused?.index === 0 && refused.answer !== "window_full") return undefined;
      // Neither that limit nor an outage is the fault of the job, so neither counts as a failure.
      if (refused?.index === 0 || isOutage(error)) throw Object.assign(new Snooze("1s"), { cause: error });
      throw error;
    }
    return undefined;
  };
}
