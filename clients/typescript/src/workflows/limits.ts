import { onAbort } from "../core/abort.js";
import { now, settlesWithin } from "../core/clock.js";
import { AlmanacError, hasReason } from "../core/errors.js";
import { GiveUp, Retry, Snooze } from "../core/verdicts.js";
import { abandonDelay } from "../worker/attempt.js";
import type { Run } from "../worker/runners.js";
import type { OpenStep } from "./calls.js";
import { StallWatch } from "./stalls.js";

/** Starts a step's function. Only a step with a limit of its own gets a signal. */
type Start = (signal?: AbortSignal) => Promise<unknown>;

/** Applies the time limits of the steps and of their workflow to the functions of one attempt. */
export class StepLimits {
  readonly #run: Run;
  /** When each running step began, on the monotonic clock. The oldest is first. */
  readonly #starts = new Map<OpenStep, number>();
  #lastEnd = now();
  readonly #functions: Promise<unknown>[] = [];
  readonly #stalls: StallWatch;

  /** `cancelWaits` reports whether the workflow has a cancel that its function has not seen. */
  constructor(run: Run, cancelWaits: () => boolean) {
    const waiter = (): string | undefined => {
      if (run.stopping.aborted) return "the worker's stop";
      return cancelWaits() ? "a cancel" : undefined;
    };
    this.#run = run;
    this.#stalls = new StallWatch(waiter, run.onError);
    run.limitStart = () => this.#limitStart();
  }

  /** Runs a step's function. A step that hangs fails, because it could otherwise never be compensated. */
  async run(call: OpenStep, start: Start): Promise<unknown> {
    this.#starts.set(call, now());
    const unlimited = call.timeout === undefined && this.#run.timeout === undefined;
    if (unlimited) this.#stalls.add(call.id);
    try {
      const result = call.timeout === undefined ? start() : this.#withinOwnLimit(call.timeout, start);
      this.#functions.push(result);
      return await (this.#run.timeout === undefined ? result : this.#withinJobLimit(result));
    } finally {
      this.#starts.delete(call);
      this.#stalls.delete(call.id);
      this.#lastEnd = now();
    }
  }

  /** Waits for the functions of all steps, including those that have ignored the workflow's limit. */
  async join(): Promise<void> {
    await Promise.allSettled(this.#functions);
    this.#stalls.stop();
  }

  /** The workflow's limit counts from the start of the oldest step that has none. It rests during the others. */
  #limitStart(): number {
    for (const [call, start] of this.#starts) {
      if (call.timeout === undefined) return start;
    }
    return this.#starts.size > 0 ? now() : this.#lastEnd;
  }

  /** Unlike the workflow's limit, a step's own leaves the other steps and the attempt alone. */
  async #withinOwnLimit(timeout: number, start: Start): Promise<unknown> {
    const { signal } = this.#run.lease.abort;
    const abort = new AbortController();
    const removeListener = onAbort(signal, () => abort.abort(signal.reason));
    const result = start(abort.signal).finally(removeListener);
    if (await settlesWithin(result, timeout)) return result;

    const error = new AlmanacError("job_timeout", `the step exceeded its time limit of ${timeout} ms`);
    abort.abort(error);
    if (!(await settlesWithin(result, abandonDelay))) {
      this.#run.abandon(result);
      throw error;
    }
    // A late value counts, because the step has had its effect. A late error is usually the abort.
    return result.catch((cause) => {
      const deliberate = cause instanceof GiveUp || cause instanceof Snooze || cause instanceof Retry;
      throw deliberate || cause === error ? cause : new AlmanacError(error.reason, error.message, { cause });
    });
  }

  async #withinJobLimit(result: Promise<unknown>): Promise<unknown> {
    const { signal } = this.#run.lease.abort;
    await new Promise<unknown>((resolve) => {
      onAbort(signal, () => resolve(undefined));
      result.then(resolve, resolve);
    });
    if (hasReason(signal.reason, "job_timeout") && !(await settlesWithin(result, abandonDelay))) throw signal.reason;
    return result;
  }
}
