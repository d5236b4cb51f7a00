import { onAbort } from "../core/abort.js";

/** How many attempts of workflows may have abandoned steps that hold no slot. */
const maxTolerated = 10;
/** Bounds the memory of the replays that wait without a slot. */
const maxLent = 100;

/** Counts what occupies a worker's `concurrency`. */
export class Slots {
  readonly size: number;
  readonly #onChange: () => void;
  /** The slots of running handlers, and those for which the open poll has asked. */
  #taken = 0;
  /** The slots that abandoned code holds. */
  #stuck = 0;
  #tolerated = 0;
  #lent = 0;
  /** The jobs that have lent their slots, and need one again. They go before the next poll. */
  readonly #returning = new Set<() => void>();

  constructor(size: number, onChange: () => void) {
    this.size = size;
    this.#onChange = onChange;
  }

  get free(): number {
    return this.size - this.#taken - this.#stuck;
  }

  /** The number of running jobs that hold no slot. */
  get lent(): number {
    return this.#lent;
  }

  get allStuck(): boolean {
    return this.#stuck >= this.size;
  }

  take(count: number): void {
    this.#taken += count;
  }

  release(count: number): void {
    this.#taken -= count;
    this.#admitReturning();
  }

  /** Frees the slot of a job that only waits, and reports whether it has. */
  lend(): boolean {
    if (this.#lent === maxLent) return false;
    this.#lent++;
    this.release(1);
    return true;
  }

  /** Ends the loan of a job that needs no slot any more. */
  endLoan(): void {
    this.#lent--;
  }

  /** Ends a loan once a slot is free. A job that is interrupted runs no step, so it does not wait for that. */
  async reclaim(interruptions: AbortSignal[]): Promise<void> {
    let removeListeners: (() => void)[] = [];
    await new Promise<void>((resolve) => {
      const admit = (): void => {
        if (!this.#returning.delete(admit)) return;
        this.take(1);
        this.endLoan();
        resolve();
      };
      this.#returning.add(admit);
      removeListeners = interruptions.map((signal) => onAbort(signal, admit));
      this.#admitReturning();
    });
    for (const remove of removeListeners) remove();
  }

  /** Accounts for code that has ignored its time limit until it ends. The worker may stop without it. */
  async abandon(running: Promise<unknown>, ofWorkflow: boolean): Promise<void> {
    if (ofWorkflow && this.#tolerated < maxTolerated) {
      this.#tolerated++;
      await Promise.allSettled([running]);
      this.#tolerated--;
      return;
    }
    this.#stuck++;
    await Promise.allSettled([running]);
    this.#stuck--;
    this.#admitReturning();
  }

  #admitReturning(): void {
    for (const admit of this.#returning) {
      if (this.free > 0) admit();
    }
    this.#onChange();
  }
}
