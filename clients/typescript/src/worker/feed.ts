import { now } from "../core/clock.js";
import { hasReason, TransportError } from "../core/errors.js";
import { backoff, isTransient } from "../transport/retry.js";
import type { Lease } from "./lease.js";
import { rangePatience, type Source } from "./source.js";
import type { Updater } from "./updater.js";

/** The state of one source in a running worker. */
export class Feed<T> {
  /** When each report of a job's result began, oldest first. */
  readonly reporting = new Map<Lease, number>();
  /** The total size of the results in those reports. */
  unstoredBytes = 0;
  /** Once this is set, no poll may create the group, which would undo a deletion. */
  groupExists: boolean;
  /** Polls omit the source until this time. */
  pausedUntil = Infinity;
  /** Whether the application or an operator must act before a poll can succeed. */
  broken = false;
  #failures = 0;

  constructor(
    readonly source: Source<T>,
    readonly updater: Updater,
  ) {
    this.groupExists = source.prepare !== undefined;
  }

  /** The number of reports that have taken so long that their range may be unavailable. */
  get lateReports(): number {
    let late = 0;
    for (const since of this.reporting.values()) {
      if (now() - since < rangePatience) break;
      late++;
    }
    return late;
  }

  noteSetUp(): void {
    this.pausedUntil = 0;
  }

  noteSuccess(): void {
    this.groupExists = true;
    this.broken = false;
    this.#failures = 0;
  }

  noteFailure(error: unknown): void {
    // Until a call has succeeded, an error of TLS or of a proxy suggests a wrong configuration.
    this.broken = this.groupExists ? isFatal(error) : !isTransient(error);
    this.pausedUntil = now() + backoff(this.#failures);
    this.#failures++;
  }
}

function isFatal(error: unknown): boolean {
  if (error instanceof TransportError) return false;
  return hasReason(error, "invalid_argument", "not_found", "unauthenticated", "permission_denied", "closed");
}
