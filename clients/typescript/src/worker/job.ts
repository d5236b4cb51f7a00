import { invalid } from "../core/errors.js";
import type { Stored } from "../core/stored.js";
import { parseTraceparent, type SpanContext } from "../core/tracing.js";
import { EventData, formatHandle, type Handle, taskHeader, workflowPrefix } from "../events/events.js";
import type { Delivery } from "../gen/almanac/v1/events_pb.js";
import { markMisuse } from "../steps/permanent.js";
import { markHandled } from "../steps/rejections.js";
import type { Steps } from "../steps/steps.js";
import type { Transaction } from "../transactions/transaction.js";
import type { Lease } from "./lease.js";
import { inNoticeAbout } from "./notices.js";

/** An event that a worker has received. `T` is the type of `json()`, which is not checked. */
export class Job<T = unknown> extends EventData<T> implements Handle {
  readonly partition: number;
  /**
   * With `partition`, it is the same in every attempt, and so is an idempotency key. After a
   * reschedule, it identifies the same event as `Published.handle`, but is not equal to it.
   */
  readonly handle: string;
  /** The number of this delivery, starting at 1. Snoozing and releasing also raise it. */
  readonly attempt: number;
  /** The number of earlier deliveries whose worker went away or missed the deadline. */
  readonly unanswered: number;
  readonly #lease: Lease;
  readonly #attemptsOf: ((job: Job) => number) | undefined;
  /** It is undefined until this delivery has failed. */
  #failureWasFinal: boolean | undefined;
  /** Whether the application has read that this attempt is the last, and may have acted on it. */
  #announcedLast = false;
  #steps: Steps | undefined;

  /** @internal */
  constructor(delivery: Delivery, lease: Lease, attemptsOf: ((job: Job) => number) | undefined) {
    super(delivery);
    this.partition = delivery.partition;
    this.handle = formatHandle(delivery.position);
    this.attempt = delivery.attempt;
    this.unanswered = delivery.unanswered;
    this.#lease = lease;
    this.#attemptsOf = attemptsOf;
  }

  /** The number of deliveries that have failed or missed their deadline since the last new step. */
  get failures(): number {
    return this.#lease.failures;
  }

  /**
   * Whether a failure now would make the job dead. Once a task has read true, its failure is final,
   * even after a new step. In `onError`, or where middleware catches an error, it tells whether that
   * error makes the job dead, as a GiveUp always does.
   *
   * Only tasks and workflows know their attempts. With `work`, the group counts them, so this is true
   * only after an error that is never retried.
   */
  get lastAttempt(): boolean {
    if (inNoticeAbout(this)) return false;
    const isLast = this.#failureWasFinal ?? this.outOfAttempts;
    // A workflow must continue, so that the failure of its step reaches its function.
    if (isLast && !isWorkflow(this)) this.#announcedLast = true;
    return isLast;
  }

  /** @internal Whether a failure now would use up the job's attempts. */
  get outOfAttempts(): boolean {
    return this.#announcedLast || this.failures + 1 >= (this.#attemptsOf?.(this) ?? Infinity);
  }

  /** @internal Fixes `lastAttempt`, so that middleware and error hooks see the worker's decision. */
  noteFailure(final: boolean | undefined): void {
    this.#failureWasFinal = final;
  }

  /**
   * Aborts when the handler should stop. Its reason is an AlmanacError: "job_lost" if the event was
   * cancelled or another worker may now run it, "job_timeout" at the worker's time limit, and
   * "cancelled" if the timeout of `stop` has passed. Code that blocks the event loop must read this
   * property for each check, because no timer can abort the signal meanwhile.
   */
  get signal(): AbortSignal {
    return this.#lease.signal;
  }

  /** The span that published the job, if the event records one. Link the handler's span to it. */
  get spanContext(): SpanContext | undefined {
    return parseTraceparent(Buffer.from(this.headers.traceparent ?? []).toString());
  }

  /**
   * Runs a function at least once, and stores its value as JSON. A later attempt gets that value
   * instead. The idempotency key is the same in every attempt.
   *
   * Steps may run concurrently, but not inside each other. After a failed step, further steps throw
   * the same error, and fail the attempt. A thrown primitive becomes the `cause` of an Error.
   *
   * The error of a step is no unhandled rejection, except under --unhandled-rejections=strict. To
   * achieve that, the first such error wraps `process.emit`. Other rejections are not affected.
   */
  step<Value>(name: string, run: (idempotencyKey: string) => Value, ...none: never[]): Promise<Stored<Awaited<Value>>> {
    return this.#requireSteps().step(name, run, none[0]);
  }

  /**
   * A step whose changes through `tx` commit with its value, so they happen exactly once. It waits
   * through an outage of the cluster. Any other error, including a full quota, fails the step.
   */
  transaction<Value>(name: string, run: (tx: Transaction) => Value, ...none: never[]): Promise<Stored<Awaited<Value>>> {
    return this.#requireSteps().transaction(name, run, none[0]);
  }

  /** Sets a value of up to 4 KiB for `getJob`. The worker writes the latest four times a second. */
  progress(value: unknown): void {
    this.#requireSteps().progress(value);
  }

  /** @internal */
  enableSteps(steps: Steps): void {
    this.#steps = steps;
  }

  /** @internal */
  get steps(): Steps | undefined {
    return this.#steps;
  }

  #requireSteps(): Steps {
    if (this.#steps) return this.#steps;
    const remedy = "use work, and call job.transaction";
    throw markHandled(markMisuse(invalid("workInTransaction supports neither steps nor progress", remedy)));
  }
}

/** Returns the name of a job's task, or "" if it has none. */
export function taskName(job: Job): string {
  try {
    return job.header(taskHeader) ?? "";
  } catch {
    return ""; // It is not UTF-8.
  }
}

export function isWorkflow(job: Job): boolean {
  return taskName(job).startsWith(workflowPrefix);
}
