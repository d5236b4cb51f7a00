import { sleep } from "../core/abort.js";
import { settlesWithin } from "../core/clock.js";
import { hasReason } from "../core/errors.js";
import { backoff, isTransient } from "../transport/retry.js";
import type { Job } from "./job.js";
import type { Runner } from "./runners.js";
import type { Update } from "./updater.js";

/** A group whose jobs a worker runs. */
export interface Source<T> {
  readonly topic: string;
  readonly group: string;
  readonly runner: Runner<T>;
  /** The source's share of a worker's jobs. Either all sources of a worker have one, or none has. */
  readonly weight?: number | undefined;
  /** Whether the runner's handlers can use steps. */
  readonly allowsSteps: boolean;
  /** Creates the group. Without it, the first poll does so. */
  prepare?(stopping: AbortSignal): Promise<void>;
  /** Follows `prepare`. It needs all ranges, so the polls wait only briefly for it. */
  applyRules?(stopping: AbortSignal): Promise<void>;
  /** Overrides the worker's time limit. */
  timeout?(job: Job<T>): number | undefined;
  /** Returns the number of failures after which the worker gives up. Without it, only the group does so. */
  readonly attempts?: (job: Job) => number;
  /** Overrides the group's backoff. `failures` includes the current one. */
  retry?(job: Job<T>, failures: number): Update;
}

/** How long a call that may need an unavailable range holds up the jobs of the others. */
export const rangePatience = 5000;

/** How often a worker tries again to create a queue for which the cluster has had no room. */
const refusedInterval = 30_000;

export function isRefusal(error: unknown): boolean {
  return hasReason(error, "too_large");
}

/**
 * Resolves once a source may be polled, or the worker is stopping. It waits through outages, and
 * for room in the cluster, unless `onError` throws.
 */
export async function setUp<T>(
  source: Source<T>,
  stopping: AbortSignal,
  onError: (error: unknown) => void,
): Promise<void> {
  const persist = async (action: () => Promise<void> | undefined, mayBeRefused = false): Promise<void> => {
    for (let failures = 0; !stopping.aborted; failures++) {
      try {
        return await action();
      } catch (error) {
        if (stopping.aborted) return;
        const refused = mayBeRefused && isRefusal(error);
        if (!refused && !isTransient(error)) throw error;
        onError(error);
        await sleep(refused ? refusedInterval : backoff(failures), stopping);
      }
    }
  };
  await persist(() => source.prepare?.(stopping), true);
  const applied = persist(() => source.applyRules?.(stopping));
  if (await settlesWithin(applied, rangePatience)) await applied;
  else applied.catch(onError);
}
