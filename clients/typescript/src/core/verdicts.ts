import { shareAcrossCopies } from "./copies.js";
import { invalid } from "./errors.js";
import { checkOptions } from "./options.js";
import { type Duration, delayMillis, millis } from "./values.js";

export const maxRetryDelay = millis("365d");

/** Throw this from a handler to run the job again after up to 365 days. It is not a failure. */
export class Snooze extends Error {
  override name = "Snooze";
  /** The delay in milliseconds. */
  readonly delay: number;

  constructor(delay: Duration) {
    super(`the job was snoozed for ${delayMillis(delay)} ms`);
    this.delay = delayMillis(delay);
    if (this.delay > maxRetryDelay) throw invalid("a snooze must not exceed 365 days", "publish a new event instead");
  }
}
shareAcrossCopies(Snooze, "Snooze");

/**
 * Throw this from a handler or a step to fail with a delay of up to 365 days instead of the backoff.
 * It uses up an attempt, and the job stores the error of its `cause`.
 */
export class Retry extends Error {
  override name = "Retry";
  /** The delay in milliseconds. */
  readonly delay: number;

  constructor(delay: Duration, options: { readonly cause?: unknown } = {}) {
    super(`the job has failed, and asks for a retry after ${delayMillis(delay)} ms`, options);
    if (options instanceof Error) throw invalid("Retry takes its cause as an option", "write { cause: error }");
    checkOptions("Retry", options);
    this.delay = delayMillis(delay);
    if (this.delay > maxRetryDelay) throw invalid("the delay of a retry must not exceed 365 days", "use a shorter one");
  }
}
shareAcrossCopies(Retry, "Retry");

/** Returns the error that is stored for a failure. */
export function withoutRetry(error: unknown): unknown {
  return error instanceof Retry && error.cause !== undefined ? error.cause : error;
}

/**
 * Throw this from a handler to move the job to the dead-letter queue, without further attempts. Unlike
 * any other dead job of an ordered group, that one does not block its key.
 */
export class GiveUp extends Error {
  override name = "GiveUp";
}
shareAcrossCopies(GiveUp, "GiveUp");
