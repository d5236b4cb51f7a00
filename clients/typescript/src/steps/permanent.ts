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

// Misuse, such as a repeated name, also recurs in every attempt. It makes the job dead only if it
// escapes the handler, because a handler that catches it may then fail in a way that a retry cures.

const misuses = new WeakSet<object>();

export function markMisuse<E>(error: E): E {
  if (error instanceof Object) misuses.add(error);
  return error;
}

export function causedByMisuse(error: unknown): boolean {
  return withCauses(error).some((cause) => misuses.has(cause as object));
}

/** Runs a function that checks or encodes the arguments of a call, and marks its error. */
export function checkUsage<T>(check: () => T): T {
  try {
    return check();
  } catch (error) {
    throw markMisuse(error);
  }
}

export function withCauses(error: unknown): unknown[] {
  const chain = new Set([error]); // Causes can form a cycle.
  for (const link of chain) {
    // Reading the property could run a getter of the application, which may throw.
    chain.add(Object.getOwnPropertyDescriptor(Object(link), "cause")?.value);
  }
  return [...chain];
}
