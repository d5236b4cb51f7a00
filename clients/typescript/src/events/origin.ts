import { AsyncLocalStorage } from "node:async_hooks";

/**
 * One run of a step's function. The jobs that it enqueues get seeds, by which the cluster recognizes
 * a later run, and so does not revive a job that was cancelled in between.
 */
interface Origin {
  readonly stepKey: string;
  readonly enqueuedIds: Set<string>;
  readonly cancelledIds: Set<string>;
  running: boolean;
}

const origins = new AsyncLocalStorage<Origin>();

/** Runs the function of the step with the given idempotency key. */
export async function withOrigin(stepKey: string, run: () => unknown): Promise<unknown> {
  const origin: Origin = { stepKey, enqueuedIds: new Set(), cancelledIds: new Set(), running: true };
  try {
    return await origins.run(origin, run);
  } finally {
    origin.running = false;
  }
}

/**
 * Records a cancel of the step that is making the current call, if any is. It reports whether that
 * takes back an enqueue of this run, which the step's retry must be able to repeat.
 */
export function noteCancel(id: string): boolean {
  const origin = origins.getStore();
  origin?.cancelledIds.add(id);
  return origin?.enqueuedIds.has(id) ?? false;
}

/**
 * Records an enqueue, and returns the idempotency key of the current step, unless that has cancelled the
 * ID. A repeated run cancels the job of the earlier one, so its enqueue must not count as a repetition.
 */
export function stepKeyFor(id: string): string | undefined {
  const origin = origins.getStore();
  origin?.enqueuedIds.add(id);
  return origin?.running && !origin.cancelledIds.has(id) ? origin.stepKey : undefined;
}
