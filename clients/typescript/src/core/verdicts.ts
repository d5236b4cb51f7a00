import { shareAcrossCopies } from "./copies.js";
import { invalid } from "./errors.js";
import { type Duration, delayMillis, millis } from "./values.js";

const maxSnooze = millis("365d");

/** Throw this from a handler to run the job again after up to 365 days. It is not a failure. */
export class Snooze extends Error {
  override name = "Snooze";
  /** The delay in milliseconds. */
  readonly delay: number;

  constructor(delay: Duration) {
    super(`the job was snoozed for ${delayMillis(delay)} ms`);
    this.delay = delayMillis(delay);
    if (this.delay > maxSnooze) throw invalid("a snooze must not exceed 365 days", "publish a new event instead");
  }
}
shareAcrossCopies(Snooze, "Snooze");

/**
 * Throw this from a handler to move the job to the dead-letter queue, without further attempts. Unlike
 * any other dead job of an ordered group, that one does not block its key.
 */
export class GiveUp extends Error {
  override name = "GiveUp";
}
shareAcrossCopies(GiveUp, "GiveUp");
