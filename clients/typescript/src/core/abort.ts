import { startTimer, stopTimer } from "./clock.js";
import type { AlmanacError } from "./errors.js";

/** Ends a call or an attempt. An AbortController would cost as much as the rest of a small call. */
export class Abort {
  #reason: AlmanacError | undefined;
  readonly listeners = new Set<() => void>();

  get aborted(): boolean {
    return this.#reason !== undefined;
  }

  /** It is valid only after the abort. */
  get reason(): AlmanacError {
    return this.#reason as AlmanacError;
  }

  abort(reason: AlmanacError | undefined): void {
    if (this.aborted) return;
    this.#reason = reason;
    for (const listener of this.listeners) listener();
  }

  throwIfAborted(): void {
    if (this.#reason) throw this.#reason;
  }
}

const listeners = new WeakMap<AbortSignal, Set<() => void>>();

/**
 * Calls a function when a signal aborts, or now if it already has. The result removes the function.
 * All calls that share a signal share one event listener, because Node warns about more than ten.
 */
export function onAbort(signal: Abort | AbortSignal | undefined, listener: () => void): () => void {
  if (signal?.aborted) listener();
  if (!signal || signal.aborted) return () => {};
  const all = signal instanceof Abort ? signal.listeners : (listeners.get(signal) ?? listenTo(signal));
  all.add(listener);
  return () => all.delete(listener);
}

function listenTo(signal: AbortSignal): Set<() => void> {
  const all = new Set<() => void>();
  listeners.set(signal, all);
  signal.addEventListener("abort", () => {
    for (const each of all) each();
  });
  return all;
}

/** Waits for a time, or until one of the signals aborts. */
export async function sleep(ms: number, ...signals: (Abort | AbortSignal | undefined)[]): Promise<void> {
  let removeListeners: (() => void)[] = [];
  let timer: NodeJS.Timeout | undefined;
  await new Promise<void>((resolve) => {
    timer = startTimer(ms, resolve);
    removeListeners = signals.map((signal) => onAbort(signal, resolve));
  });
  stopTimer(timer);
  for (const remove of removeListeners) remove();
}

/** Stops waiting for a promise when the signal aborts. The promise's own work continues. */
export function abortable<T>(promise: Promise<T>, signal: Abort): Promise<T> {
  return new Promise((resolve, reject) => {
    promise.then(resolve, reject).finally(onAbort(signal, () => reject(signal.reason)));
  });
}
