import { performance } from "node:perf_hooks";
import * as timers from "node:timers";

// Test runners replace the global timers and clocks with fakes, but the cluster's time goes on. The
// client therefore uses only these functions, which it captures when it is loaded.

const { setTimeout, clearTimeout, setImmediate } = timers;

/** Returns monotonic milliseconds. */
export const now: () => number = performance.now.bind(performance);
export const wallTime: () => number = Date.now;

/** Like setTimeout, which would fire at once after a delay of more than 24 days. */
export function startTimer(ms: number, fire: () => void): NodeJS.Timeout {
  return setTimeout(fire, Math.min(Math.max(Math.ceil(ms), 0), 2 ** 31 - 1));
}

export const stopTimer: (timer: NodeJS.Timeout | undefined) => void = clearTimeout;

/** Waits until the event loop has run everything else that is ready. */
export function nextTurn(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve));
}
