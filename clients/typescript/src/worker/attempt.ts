import { AsyncLocalStorage } from "node:async_hooks";
import { now, settlesWithin } from "../core/clock.js";
import { AlmanacError, invalid } from "../core/errors.js";
import { type Duration, millis } from "../core/values.js";
import { GiveUp, Retry, Snooze } from "../core/verdicts.js";
import { DeliveryAction } from "../gen/almanac/v1/events_pb.js";
import type { JobRecord } from "../gen/almanac/v1/records_pb.js";
import { describeFailure, endsWorkflow, givesUp } from "./failures.js";
import { isWorkflow, type Job } from "./job.js";
import type { Lease } from "./lease.js";
import { reportNotice } from "./notices.js";
import type { Run } from "./runners.js";
import type { Slots } from "./slots.js";
import type { Source } from "./source.js";
import { holdsWait, postponeWait } from "./stored-waits.js";
import type { Answer, Update } from "./updater.js";

export const release: Update = { action: DeliveryAction.RELEASE };

function giveUp(error: string, exhausted: boolean): Update {
  return { action: DeliveryAction.GIVE_UP, error, exhausted };
}

const maxJobTimeout = millis("24d"); // Node's timers cannot wait longer.
/** How long a handler or a step may take to end after its time limit. */
export const abandonDelay = 5000;

const currentHandler = new AsyncLocalStorage<Run>();

/** Reports whether a running handler, of any worker, has made the current call. */
export function inHandler(): boolean {
  return currentHandler.getStore()?.running ?? false;
}

/** Runs the handler of one delivery, and decides the answer to it. */
export class JobAttempt<T> implements Run {
  running = true;
  timeoutError?: AlmanacError;
  timeoutExcused?: boolean;
  workflowError?: Run["workflowError"];
  timeout: number | undefined;
  limitStart?: () => number;
  postponement: Snooze | undefined;
  /** The record, if it was read before the handler started. */
  #record: JobRecord | undefined;
  /** The handler or the steps that have ignored their time limits. They count as one. */
  #abandoned: Promise<unknown> | undefined;
  #slotLent = false;
  readonly #errorHook: (error: unknown) => void;

  constructor(
    readonly source: Source<T>,
    readonly job: Job<T>,
    readonly lease: Lease,
    readonly slots: Slots,
    readonly stopping: AbortSignal,
    errorHook: (error: unknown) => void,
  ) {
    this.#errorHook = errorHook;
  }

  readonly onError = (error: unknown): void => reportNotice(this.job, () => this.#errorHook(error));

  /** Returns undefined if a transaction or a restart has already answered. It never throws. */
  async run(workerTimeout: number | undefined, mayStart?: Promise<unknown>): Promise<Answer | undefined> {
    const { source, job, lease, stopping } = this;
    this.slots.take(1);
    try {
      if (lease.stale && !(await lease.confirm())) return this.#releaseLost();
      lease.start();
      // Most jobs skip this block, and so never pay for the creation of their signal.
      if (mayStart) {
        await mayStart;
        if (job.signal.aborted) return release;
      }
      if (this.#mayHoldWait) {
        const answer = await this.#checkRecord();
        if (answer) return answer;
      }
      if (lease.stale && !(await lease.awaitTurn())) return this.#releaseLost();
      if (stopping.aborted) return release;
      lease.snoozeIfExpired();
      const timeout = source.timeout?.(job) ?? workerTimeout;
      this.timeout = timeout;
      const started = now();
      const result = currentHandler.run(this, source.runner, job, this);
      if (timeout === undefined || (await this.#endsInTime(result, started, timeout))) return await result;
      return await this.#timeOut(result, timeout);
    } catch (error) {
      return this.#answerTo(error);
    } finally {
      this.running = false;
      this.#leaveSlot();
    }
  }

  async loadRecord(): Promise<JobRecord> {
    const record = this.#record ?? (await this.lease.load());
    if (isWorkflow(this.job) || !holdsWait(record)) return record;
    this.postponement = postponeWait(this.lease.address);
    throw this.postponement;
  }

  /**
   * A delivery does not say whether its job has a record, but only an earlier one can have stored a
   * wait. If the cluster has lost count of that one, the handler's first step finds the wait.
   */
  get #mayHoldWait(): boolean {
    return this.source.allowsSteps && this.lease.redelivered && !isWorkflow(this.job);
  }

  /**
   * Reads the record, which the steps then share. It returns an answer if the handler must not run.
   */
  async #checkRecord(): Promise<Update | undefined> {
    try {
      this.#record = await this.loadRecord();
      return undefined;
    } catch (cause) {
      if (this.postponement) return this.#answerTo(this.postponement);
      if (this.stopping.aborted) return release;
      if (this.lease.abort.signal.aborted) return this.#releaseLost();
      // The handler has not run, so the error must not count as its failure.
      return this.#answerTo(Object.assign(new Snooze("1s"), { cause }));
    }
  }

  abandon(running: Promise<unknown>): void {
    this.#abandoned = Promise.allSettled([this.#abandoned, running]);
  }

  lendSlot(): void {
    this.#slotLent ||= this.running && this.slots.lend();
  }

  async reclaimSlot(): Promise<void> {
    if (!this.#slotLent) return;
    this.#slotLent = false;
    this.limitStart = now; // The wait for a slot is not the job's fault.
    await this.slots.reclaim([this.stopping, this.job.signal]);
  }

  async notingError<Result>(next: () => Promise<Result>): Promise<Result> {
    if (this.running) this.job.noteFailure(undefined); // The middleware may be calling it for a second time.
    let final: boolean | undefined;
    try {
      return await next();
    } catch (error) {
      final = this.#isFinal(error);
      throw error;
    } finally {
      if (this.running) this.job.noteFailure(final);
    }
  }

  /** Reports whether the job becomes dead if its handler ends with this error. */
  #isFinal(thrown: unknown): boolean {
    const { job, workflowError } = this;
    if (this.timeoutError) return !this.timeoutExcused && job.outOfAttempts;
    if (workflowError?.excused || this.postponement) return false;
    // Only a Snooze or a GiveUp from middleware changes whether the error of a workflow is final.
    const deliberate = thrown instanceof Snooze || thrown instanceof GiveUp;
    const error = workflowError && !deliberate ? workflowError.error : thrown;
    if (error instanceof Snooze) return false;
    return givesUp(job, error) || (job.outOfAttempts && !this.#interrupted);
  }

  /** A blocked event loop is a failure instead, or it could repeat forever. */
  get #interrupted(): boolean {
    return this.job.signal.aborted && !this.lease.blocked;
  }

  #leaveSlot(): void {
    if (this.#abandoned) void this.slots.abandon(this.#abandoned, isWorkflow(this.job));
    if (this.#slotLent) this.slots.endLoan();
    else this.slots.release(1);
    this.#slotLent = false;
  }

  async #endsInTime(handler: Promise<unknown>, started: number, timeout: number): Promise<boolean> {
    const timeLeft = (): number => (this.limitStart?.() ?? started) + timeout - now();
    do {
      if (await settlesWithin(handler, timeLeft())) return true;
    } while (timeLeft() > 0);
    return false;
  }

  async #timeOut(handler: Promise<unknown>, timeout: number): Promise<Update> {
    const error = new AlmanacError("job_timeout", `the job exceeded its time limit of ${timeout} ms`);
    const text = describeFailure(error.message, this.job.steps?.originOf(error));
    this.timeoutError = error;
    this.lease.abort.abort(error);
    // A step that is stored during the following wait restores the attempts, so the report of a failure
    // that may be final must wait for the decision.
    const mayBeFinal = this.job.outOfAttempts;
    if (!mayBeFinal) this.onError(error);
    // The handler gets time to end, so that the job's retry does not overlap with its cleanup.
    // A workflow first gives that time to a hung step, and must then store its failure.
    const patience = isWorkflow(this.job) ? 2 * abandonDelay : abandonDelay;
    if (!(await settlesWithin(handler, patience))) this.abandon(handler);
    const answer = this.timeoutExcused ? this.#answerTo(new Snooze(0)) : this.#fail(error, text);
    if (mayBeFinal) this.#report(error, answer);
    return answer;
  }

  #answerTo(error: unknown): Update {
    const { job } = this;
    if (error instanceof Snooze) {
      if (error.cause) this.onError(error.cause);
      return { action: DeliveryAction.SNOOZE, durationMs: BigInt(error.delay) };
    }
    const permanent = givesUp(job, error);
    if (this.#interrupted && !permanent) return release; // The job itself has not failed.
    const text = describeFailure(error, job.steps?.originOf(error));
    const answer = permanent ? giveUp(text, endsWorkflow(error)) : this.#fail(error, text);
    this.#report(error, answer);
    return answer;
  }

  #fail(thrown: unknown, error: string): Update {
    if (this.job.outOfAttempts) return giveUp(error, true);
    if (thrown instanceof Retry) {
      // A duration of 0 would select the group's backoff.
      return { action: DeliveryAction.NACK, durationMs: BigInt(Math.max(thrown.delay, 1)), error };
    }
    return { action: DeliveryAction.NACK, ...this.source.retry?.(this.job, this.lease.failures + 1), error };
  }

  /** Reports the error that has ended the attempt. */
  #report(error: unknown, answer: Update): void {
    this.job.noteFailure(answer.action === DeliveryAction.GIVE_UP);
    this.#errorHook(error);
  }

  #releaseLost(): Update {
    const remedy = "raise the group's ack deadline if the link is slow, or if handlers block the event loop";
    this.onError(new AlmanacError("job_lost", "the job was lost before it could start", { remedy }));
    return release;
  }
}

export function jobTimeout(timeout: Duration | undefined): number | undefined {
  if (timeout === undefined) return undefined;
  const ms = millis(timeout);
  if (ms > 0 && ms <= maxJobTimeout) return ms;
  throw invalid("the timeout of jobs must be positive, and at most 24 days", "omit it to run jobs without a limit");
}
