import { hasReason } from "../core/errors.js";
import { countFitting, decodeStored, encodeReturned, maxNameBytes } from "../core/stored.js";
import { GiveUp, Snooze, withoutRetry } from "../core/verdicts.js";
import { idempotencyKey } from "../steps/step-store.js";
import type { Transaction } from "../transactions/transaction.js";
import { truncate } from "../worker/failures.js";
import type { Open, OpenStep, StepCall, TransactionCall } from "./calls.js";
import { fatal, summarize } from "./errors.js";
import { isInterrupted } from "./failures.js";
import type { Entry, Outcome } from "./history.js";
import type { StepLimits } from "./limits.js";
import type { HistoryWriter } from "./writer.js";

const maxMessageBytes = 4096;

/** Runs the steps and transactions of one attempt, and turns their ends into outcomes. */
export class StepRunner {
  /** The number of steps that have started, and have neither succeeded nor failed. */
  running = 0;
  /** Whether the time limit has ended the last attempt of a step. */
  timedOut = false;
  /** The outcomes that are not stored yet, in the order in which their steps have ended. */
  #finished: Outcome[] = [];
  readonly #writer: HistoryWriter;
  readonly #limits: StepLimits;
  readonly #report: (error: unknown, step: string) => void;

  constructor(writer: HistoryWriter, limits: StepLimits, report: (error: unknown, step: string) => void) {
    this.#writer = writer;
    this.#limits = limits;
    this.#report = report;
  }

  get hasOutcomes(): boolean {
    return this.#finished.length > 0;
  }

  start(call: Open<StepCall>): void {
    this.running++;
    void this.#run(call);
  }

  async transact(call: Open<TransactionCall>): Promise<void> {
    const { view } = this.#writer;
    const start = view.now();
    const key = idempotencyKey(view.key, call.id);
    const run = async (tx: Transaction): Promise<Entry> => {
      const value = await this.#limits.run(call, (signal) => call.run(tx, { idempotencyKey: key, signal }));
      return { outcomes: [this.#success(call, start, value)] };
    };
    const failure = await this.#writer.commit(run).catch((error) => {
      if (hasReason(error, "job_timeout")) return { error };
      throw error;
    });
    if (failure) this.#noteFailure(call, start, failure.error);
  }

  /** Stores as many outcomes as fit into one entry. */
  async storeOutcomes(): Promise<void> {
    // A function that has ended cannot act on a failure, so a retry of its job runs that step again.
    if (this.#writer.execution.end) this.#finished = this.#finished.filter(({ error }) => !error);
    // Measuring encodes the entry once more, and a single outcome is stored whatever its size.
    const count = this.#finished.length > 1 ? countFitting(this.#finished, this.#writer.room()) : 1;
    const outcomes = this.#finished.splice(0, count);
    if (outcomes.length > 0) await this.#writer.append({ outcomes });
  }

  async #run(call: Open<StepCall>): Promise<void> {
    const { view } = this.#writer;
    const start = view.now();
    const key = idempotencyKey(view.key, call.id);
    try {
      const value = await this.#limits.run(call, (signal) => call.run(key, { idempotencyKey: key, signal }));
      this.#finished.push(this.#success(call, start, value));
    } catch (error) {
      this.#noteFailure(call, start, error);
    } finally {
      this.running--;
      this.#writer.execution.notify();
    }
  }

  /** Copies the value through JSON, so that the function sees what a replay will see. */
  #success(call: OpenStep, start: number, value: unknown): Outcome {
    try {
      const outcome = this.#outcome(call, start);
      outcome.value = decodeStored(encodeReturned(`the value of "${call.id}"`, value));
      return outcome;
    } catch (error) {
      throw this.#writer.execution.fail(fatal(error));
    }
  }

  #noteFailure(call: OpenStep, start: number, error: unknown): void {
    const { job, execution, failures } = this.#writer;
    if (isInterrupted(job) || execution.failed) return; // The step is not at fault.
    const final = error instanceof GiveUp || failures.attempt(call.id) >= call.attempts;
    if (error instanceof Snooze || !final) {
      failures.postpone(call, error);
      return;
    }
    if (job.signal.aborted) this.timedOut = true;
    this.#report(error, call.name); // The history will not have its stack.
    const cause = withoutRetry(error);
    call.thrown = cause;
    const { type: className, message } = summarize(cause);
    const exceededOwnLimit = call.timeout !== undefined && hasReason(cause, "job_timeout");
    const type = exceededOwnLimit ? "job_timeout" : className;
    const summary = { type: truncate(type, maxNameBytes), message: truncate(message, maxMessageBytes) };
    this.#finished.push({ ...this.#outcome(call, start), error: summary });
  }

  #outcome({ id }: OpenStep, start: number): Outcome {
    const attempts = this.#writer.failures.attempt(id);
    const end = Math.max(this.#writer.view.now(), start); // A new read can correct the estimate.
    return { call: id, start, end, attempts: attempts > 1 ? attempts : undefined };
  }
}
