import { withCauses } from "./permanent.js";

const maxCauses = 16; // Causes can form a cycle.

/** For each marked error, the promises that it has rejected while they had no handler. */
const stepErrors = new WeakMap<object, object[]>();

/**
 * Keeps the error of a step-like call from counting as an unhandled rejection. It also rejects the
 * promises of the handler's own functions, which the client cannot reach, and which the handler may
 * await late or never. It returns what to throw: a primitive has no identity, so it is wrapped.
 */
export function markHandled(thrown: unknown): object {
  const error = Object(thrown) === thrown ? (thrown as object) : new Error(String(thrown), { cause: thrown });
  stepErrors.set(error, []);
  installFilter();
  return error;
}

/**
 * Reports whether a marked error has ended in a promise that still has no handler. Node reports such
 * promises only between turns.
 */
export function isUnhandled(error: unknown): boolean {
  return stepErrors.get(error as object)?.some((promise) => hiddenRejections.has(promise)) ?? false;
}

/** Reports whether an error is marked, or wraps nothing else. */
function isMarked(error: unknown, depth = 0): boolean {
  if (stepErrors.has(error as object)) return true;
  if (!(error instanceof Error) || depth === maxCauses) return false;
  const causes: unknown[] = error instanceof AggregateError ? error.errors : [error.cause];
  return causes.length > 0 && causes.every((cause) => isMarked(cause, depth + 1));
}

/** Detects the filter, which another library may have wrapped or removed. */
const filterProbe = Symbol("almanac rejection filter");
const hiddenRejections = new WeakSet<object>();

/**
 * A listener would not do: it would disable Node's default for all other rejections, and the
 * application's listeners, which often exit, would still be called.
 */
function installFilter(): void {
  const emitter: NodeJS.EventEmitter = process;
  if (emitter.emit(filterProbe)) return;
  const emit = emitter.emit;
  emitter.emit = function (event: string | symbol, ...args: object[]): boolean {
    if (event === filterProbe) return true;
    if (event === "rejectionHandled" && hiddenRejections.delete(args[0] as object)) return true;
    if (event !== "unhandledRejection" || !isMarked(args[0])) return emit.call(this, event, ...args);
    const promise = args[1] as object;
    hiddenRejections.add(promise);
    for (const cause of withCauses(args[0])) stepErrors.get(cause as object)?.push(promise);
    return true;
  };
}
