import { AlmanacError, underlyingReason } from "../core/errors.js";
import { type Transaction, type TransactionRun, transact } from "../transactions/transaction.js";
import type { Connection } from "../transport/connection.js";
import { isOutage } from "../transport/retry.js";
import type { HeldJob } from "./held-job.js";
import { markPermanent } from "./permanent.js";

/** A step that is stored in the same transaction as its changes. */
export interface AtomicStep {
  readonly keyspace: string;
  /** Makes the changes, and returns the step to store. It runs again after a conflict or an outage. */
  run(tx: Transaction): Promise<{ name: string; value: Uint8Array }>;
  /** Reads the record again, and returns the step's value if it has one. */
  findStored(): Promise<Uint8Array | undefined>;
}

type Committed = Uint8Array | { error: unknown };

/** Returns the stored value, or the error that fails the step. It throws if the job is lost. */
export function commitStep(job: HeldJob, step: AtomicStep): Promise<Committed> {
  return job.whileHeld(({ connection }) => commitOnce(job, connection, step));
}

/** Throws an outage, so that it is retried. */
async function commitOnce(job: HeldJob, connection: Connection, step: AtomicStep): Promise<Committed> {
  let latest: TransactionRun | undefined;
  const body = async (tx: TransactionRun): Promise<Uint8Array> => {
    latest = tx;
    const { name, value } = await step.run(tx);
    tx.step({ ...job.receipt, name, value });
    return value;
  };
  try {
    return await transact(connection, step.keyspace, body, { signal: job.abort.signal, urgent: true });
  } catch (error) {
    job.abort.signal.throwIfAborted();
    const refused = error instanceof AlmanacError ? error.refused : undefined;
    if (refused?.index === 0 && refused.answer === "late") throw job.lose("its delivery has ended");
    // If the step has committed before, the cluster refuses it, unless the function has already
    // failed because it has read that commit's writes.
    const stored = await step.findStored();
    if (stored) return stored;
    const cause = latest?.lastError;
    if (isOutage(cause) && underlyingReason(cause) !== "quota_exceeded") throw cause;
    if (underlyingReason(cause) === "too_large") markPermanent(cause);
    return { error };
  }
}
