import { hasReason } from "../core/errors.js";
import { Retry, Snooze } from "../core/verdicts.js";
import type { HeldJob } from "../steps/held-job.js";
import type { Open } from "./calls.js";
import type { Entry } from "./history.js";

/** Reports whether the job was lost, or its worker must stop. Unlike a time limit, that fails no step. */
export function isInterrupted({ signal }: HeldJob): boolean {
  return signal.aborted && !hasReason(signal.reason, "job_timeout");
}

/** A call that must wait for another attempt. */
export interface Postponed {
  readonly call: Open;
  readonly error: unknown;
  /** The shortest time after which the job is retried if it ends with this error. */
  readonly delay: number;
}

/**
 * Counts the failures of open steps. The node counts only the job's failures, and each new entry
 * resets that count, so every entry carries the sums forward.
 */
export class FailureCounts {
  /** The failures of each step before this attempt. The attempt's own nack adds one to all. */
  readonly #counts = new Map<string, number>();
  /** What each call has thrown that must wait for another attempt. */
  readonly #errors = new Map<Open, unknown>();

  constructor(last: Entry | undefined, jobFailures: number) {
    for (const [id, count] of Object.entries(last?.retrying ?? {})) this.#counts.set(id, count + jobFailures);
  }

  get errors(): ReadonlyMap<Open, unknown> {
    return this.#errors;
  }

  /** Returns the number of a step's current attempt, starting at 1. */
  attempt(id: string): number {
    return (this.#counts.get(id) ?? 0) + 1;
  }

  /** Leaves a call to the next attempt. A Snooze is no failure, and only steps have counts. */
  postpone(call: Open, error: unknown): void {
    this.#errors.set(call, error);
    if (error instanceof Snooze || call.kind === "children") return;
    if (!this.#counts.has(call.id)) this.#counts.set(call.id, 0);
  }

  /** Takes back `postpone` for a snooze whose end the history has. */
  withdraw(call: Open): void {
    this.#errors.delete(call);
  }

  /**
   * Returns the postponed calls that are still open: failures before snoozes, and each with the
   * longest delay first. All failed steps run again together, so none may be retried before its time.
   */
  postponed(open: ReadonlyMap<string, Open>, backoff: () => number): Postponed[] {
    const delayOf = (error: unknown): number =>
      error instanceof Snooze || error instanceof Retry ? error.delay : backoff();
    const rank = ({ error }: Postponed): number => (error instanceof Snooze ? 1 : 0);
    return Array.from(this.#errors, ([call, error]) => ({ call, error, delay: delayOf(error) }))
      .filter(({ call }) => open.has(call.id))
      .sort((a, b) => rank(a) - rank(b) || b.delay - a.delay);
  }

  /** Returns the counts of the steps that stay open after an entry. */
  retrying(open: ReadonlyMap<string, Open>, { outcomes = [], forget }: Entry): Record<string, number> {
    if (this.#counts.size === 0 || forget || outcomes.some(({ cancel }) => cancel)) return {};
    const ending = new Set(outcomes.map(({ call }) => call));
    return Object.fromEntries([...this.#counts].filter(([id]) => open.has(id) && !ending.has(id)));
  }
}
