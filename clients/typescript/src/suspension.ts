/**
 * Unwinds a handler whose job goes to sleep. It is not a failure. The job sleeps even if the
 * handler catches it.
 */
export class Suspension extends Error {
  override name = "Suspension";
}

const maxCauses = 16; // Causes can form a cycle.

/** Reports whether an error is a Suspension, or wraps nothing else. */
export function isSuspension(error: unknown, depth = 0): boolean {
  if (error instanceof Suspension) return true;
  if (!(error instanceof Error) || depth === maxCauses) return false;
  const causes: unknown[] = error instanceof AggregateError ? error.errors : [error.cause];
  return causes.length > 0 && causes.every((cause) => isSuspension(cause, depth + 1));
}

/** Detects the filter, which another library may have wrapped or removed. */
const filterProbe = Symbol("almanac suspension filter");
const hiddenRejections = new WeakSet<object>();

/**
 * Keeps a Suspension from counting as an unhandled rejection. It also rejects the promises of the
 * handler's own functions, which the client cannot reach, and which the handler may never await.
 *
 * A listener would not do: it would disable Node's default for all other rejections, and the
 * application's listeners, which often exit, would still be called.
 */
export function hideUnhandledSuspensions(): void {
  const emitter: NodeJS.EventEmitter = process;
  if (emitter.emit(filterProbe)) return;
  const emit = emitter.emit;
  emitter.emit = function (event: string | symbol, ...args: object[]): boolean {
    if (event === filterProbe) return true;
    if (event === "rejectionHandled" && hiddenRejections.has(args[0] as object)) return true;
    if (event !== "unhandledRejection" || !isSuspension(args[0])) return emit.call(this, event, ...args);
    hiddenRejections.add(args[1] as object);
    return true;
  };
}
