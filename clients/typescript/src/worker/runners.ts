import { checkHandler, checkResult } from "../core/callbacks.js";
import { AlmanacError } from "../core/errors.js";
import { encodeReturned } from "../core/stored.js";
import { GiveUp, Snooze } from "../core/verdicts.js";
import { DeliveryAction } from "../gen/almanac/v1/events_pb.js";
import { type JobRecord, RecordAction } from "../gen/almanac/v1/records_pb.js";
import { Steps } from "../steps/steps.js";
import { type Transaction, type TransactionRun, transact } from "../transactions/transaction.js";
import type { Connection } from "../transport/connection.js";
import { isOutage } from "../transport/retry.js";
import type { Job } from "./job.js";
import type { Lease } from "./lease.js";
import type { Answer } from "./updater.js";

/** The state of one call of a runner. */
export interface Run {
  /** A workflow sets this if it has stored the timeout as the failure of a step. The job then continues. */
  timeoutExcused?: boolean;
  /** A workflow sets this to its own error. An excused one stands for a wait, a restart or a cancel. */
  workflowError?: { error: unknown; excused: boolean } | undefined;
  /** The job's time limit in milliseconds, if it has one. */
  timeout: number | undefined;
  /** A workflow sets this, because its steps move the time from which the job's limit counts. */
  limitStart?: () => number;
  /** Tells the worker about a function that has ignored its time limit, and still runs. */
  abandon(running: Promise<unknown>): void;
  /** Lets other jobs use this one's slot, until the job ends or calls `reclaimSlot`. */
  lendSlot(): void;
  reclaimSlot(): Promise<void>;
  /** Runs what a middleware calls, so that `job.lastAttempt` describes the error that it receives. */
  notingError<Result>(next: () => Promise<Result>): Promise<Result>;
  /**
   * Returns the record for the job's steps. If a task's record holds a wait, it throws
   * `postponement`.
   */
  loadRecord(): Promise<JobRecord>;
  /** Once this is set, it is the job's answer, whatever the handler does. */
  readonly postponement: Snooze | undefined;
  readonly lease: Lease;
  /** Reports an error that does not fail the job. */
  readonly onError: (error: unknown) => void;
  /** Aborts when the worker is asked to stop. */
  readonly stopping: AbortSignal;
  running: boolean;
  /** Set once the job has exceeded its time limit. */
  timeoutError?: AlmanacError;
}

/** Runs a job's handler, and returns the answer to report, or undefined if there is none. */
export type Runner<T> = (job: Job<T>, run: Run) => Promise<Answer | undefined>;

export function ackOnReturn<T>(keyspace: string, handler: (job: Job<T>) => unknown, results: boolean): Runner<T> {
  checkHandler(handler);
  return (job, run) => runHandler(job, run, keyspace, handler, results);
}

export async function runHandler<T>(
  job: Job<T>,
  run: Run,
  keyspace: string,
  handler: (job: Job<T>) => unknown,
  results: boolean,
): Promise<Answer> {
  const steps = new Steps(run.lease, keyspace, () => run.loadRecord(), run.onError);
  job.enableSteps(steps);
  let result: unknown;
  let failure: { error: unknown } | undefined;
  try {
    result = checkResult(await handler(job));
  } catch (error) {
    failure = { error };
  }
  await steps.end();
  if (run.postponement) throw run.postponement;
  if (failure) throw failure.error;
  steps.throwIfIncomplete();
  if (!steps.interrupted) steps.reportFailure();
  if (!results && !steps.usesRecord) return { action: DeliveryAction.ACK };
  // The handler may have caught the error of a step that the signal has prevented.
  if (steps.interrupted) throw job.signal.reason;
  const value = results ? encodeResult(result) : undefined;
  return { record: { action: RecordAction.FINISH, value } };
}

/** Throws the error with which the worker would fail a handler that returns this result now. */
export function checkReturn(run: Run, result: unknown): void {
  if (run.timeoutError) throw run.timeoutError;
  encodeResult(result);
}

/** Gives up on an error, because a retry would repeat finished work only to fail again. */
function encodeResult(result: unknown): Uint8Array {
  try {
    return encodeReturned("the job's result", result);
  } catch (cause) {
    throw Object.assign(new GiveUp(`the handler has finished, but its result is unusable: ${cause}`), { cause });
  }
}

export function ackInTransaction<T>(
  connection: Connection,
  keyspace: string,
  handler: (job: Job<T>, tx: Transaction) => unknown,
): Runner<T> {
  checkHandler(handler);
  return async (job, run) => {
    const { topic, group, deliveryId } = run.lease.receipt;
    let returned = false;
    const body = async (tx: TransactionRun): Promise<void> => {
      returned = false;
      if (run.timeoutError) throw run.timeoutError;
      tx.ack(topic, group, deliveryId);
      checkResult(await handler(job, tx));
      if (run.timeoutError) throw run.timeoutError; // The cluster would accept the late ack.
      returned = true;
    };
    try {
      await transact(connection, keyspace, body, { urgent: true });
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
