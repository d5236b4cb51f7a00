import { performance } from "node:perf_hooks";
import timers from "node:timers";
import { promisify } from "node:util";

// Test runners replace the global timers and clocks with fakes, but the cluster's time goes on. The
// client therefore uses only these functions, which keep the real ones from when they first see them.

type Clock = Pick<typeof timers, "setTimeout" | "clearTimeout" | "setImmediate"> & { wallTime: () => number };

let real = findRealClock();

/** Returns undefined while fakes are installed. Those of node:test do not support `promisify`. */
function findRealClock(): Clock | undefined {
  const { setTimeout, clearTimeout, setImmediate } = timers;
  const faked = [setTimeout, setImmediate].some((start) => !(promisify.custom in start));
  return faked ? undefined : { setTimeout, clearTimeout, setImmediate, wallTime: Date.now };
}

function realClock(): Clock | undefined {
  real ??= findRealClock();
  return real;
}

/** Returns monotonic milliseconds. */
export const now: () => number = performance.now.bind(performance);
export const wallTime = (): number => realClock()?.wallTime() ?? Date.now();

/** Like setTimeout, which would fire at once after a delay of more than 24 days. */
export function startTimer(ms: number, fire: () => void): NodeJS.Timeout {
  return (realClock() ?? timers).setTimeout(fire, Math.min(Math.max(Math.ceil(ms), 0), 2 ** 31 - 1));
}

export function stopTimer(timer: NodeJS.Timeout | undefined): void {
  if (timer) (real ?? timers).clearTimeout(timer);
}

/** Waits until the event loop has run everything else that is ready. */
export function nextTurn(): Promise<void> {
  const setImmediate: (run: () => void) => unknown = realClock()?.setImmediate ?? process.nextTick;
  return new Promise((resolve) => setImmediate(resolve));
}

/** Waits for a promise, and reports whether it has resolved or rejected in time. */
export function settlesWithin(promise: Promise<unknown>, ms: number): Promise<boolean> {
  return new Promise((resolve) => {
    const timer = startTimer(ms, () => resolve(false));
    const settled = (): void => {
      stopTimer(timer);
      resolve(true);
    };
    promise.then(settled, settled);
  });
}
