import { startTimer, stopTimer } from "../core/clock.js";

const maxStep = 500;

/**
 * Limits how long a node may be silent. It counts steps instead of time, because no response can be
 * read while the application blocks the event loop.
 */
export class SilenceTimer {
  readonly #expire: () => void;
  #timer: NodeJS.Timeout | undefined;

  constructor(expire: () => void) {
    this.#expire = expire;
  }

  restart(ms: number): void {
    this.stop();
    const step = Math.min(ms, maxStep);
    // The last step has no length. It lets the event loop read what has already arrived.
    this.#timer = startTimer(step, () => (ms > 0 ? this.restart(ms - step) : this.#expire()));
  }

  stop(): void {
    stopTimer(this.#timer);
  }
}
