// A job that exceeds a limit of its record would exceed it in every attempt, and repeat the step's
// effects each time. Such an error is marked instead of wrapped, because handlers may catch it by
// its type and reason.

const permanentErrors = new WeakSet<object>();

export function markPermanent<E>(error: E): E {
  permanentErrors.add(error as object);
  return error;
}

export function isPermanent(error: unknown): boolean {
  return permanentErrors.has(error as object);
}

/** Runs a function that checks a limit, and marks its error. */
export function checkLimit<T>(check: () => T): T {
  try {
    return check();
  } catch (error) {
    throw markPermanent(error);
  }
}
