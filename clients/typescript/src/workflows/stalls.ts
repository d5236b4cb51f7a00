import { now, startTimer, stopTimer } from "../core/clock.js";
import { stepStalled } from "./errors.js";

const maxDuration = 600_000;
/** How long a step may keep a cancel or a stop waiting. */
const maxDelay = 10_000;
const checkInterval = 1000;

/** Times are on the monotonic clock. */
interface Watched {
  readonly start: number;
  delayingSince?: number;
}

/** Warns once about each step without a time limit that seems to hang. An attempt's steps share one timer. */
export class StallWatch {
  readonly #steps = new Map<string, Watched>();
  readonly #waiter: () => string | undefined;
  readonly #warn: (warning: Error) => void;
  #timer: NodeJS.Timeout | undefined;

  /** `waiter` describes what is waiting for the running steps, if anything is. */
  constructor(waiter: () => string | undefined, warn: (warning: Error) => void) {
    this.#waiter = waiter;
    this.#warn = warn;
  }

  add(call: string): void {
    this.#steps.set(call, { start: now() });
    this.#schedule();
  }

  delete(call: string): void {
    this.#steps.delete(call);
  }

  stop(): void {
    stopTimer(this.#timer);
  }

  #schedule(): void {
    this.#timer ??= startTimer(checkInterval, () => this.#check());
  }

  #check(): void {
    this.#timer = undefined;
    for (const [call, step] of this.#steps) {
      const how = this.#describeStall(step);
      if (!how) continue;
      this.#steps.delete(call);
      this.#warn(stepStalled(call, how));
    }
    if (this.#steps.size > 0) this.#schedule();
  }

  #describeStall(step: Watched): string | undefined {
    const time = now();
    if (time - step.start >= maxDuration) return "has run for ten minutes";
    const waiter = this.#waiter();
    if (!waiter) return undefined;
    step.delayingSince ??= time;
    return time - step.delayingSince >= maxDelay ? `has delayed ${waiter} for ten seconds` : undefined;
  }
}
