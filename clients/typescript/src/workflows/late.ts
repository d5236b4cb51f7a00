import { onAbort } from "../core/abort.js";
import { settlesWithin } from "../core/clock.js";
import { AlmanacError, hasReason } from "../core/errors.js";
import { Snooze } from "../core/verdicts.js";
import type { Run } from "../worker/runners.js";
import type { Execution } from "./execution.js";
import type { Draft, HistoryWriter } from "./writer.js";

/** How long a function may await something outside a step before the worker suspects a fault. */
const lateCallTimeout = 5000;
/** A job that lends its slot may have to wait for another, so a short wait keeps it. */
const lendDelay = 100;

/** Reports whether a replayed function continues in time. After a wrong deploy, many jobs wait here in vain. */
export async function awaitLateCall(execution: Execution, run: Run): Promise<boolean> {
  const change = execution.nextChange();
  if (await settlesWithin(change, lendDelay)) return true;
  run.lendSlot();
  return settlesWithin(change, lateCallTimeout - lendDelay);
}

/**
 * Waits until a function without an open call continues, or its job's signal aborts. Such a function
 * cannot be waiting for the worker, so it gets all the time it needs.
 */
export async function awaitFunction(
  { execution, job }: HistoryWriter,
  onError: (error: unknown) => void,
): Promise<void> {
  const change = execution.nextChange();
  const removeListener = onAbort(job.signal, () => execution.notify());
  if (!(await settlesWithin(change, lateCallTimeout))) {
    const message = `the workflow has waited outside a step for ${lateCallTimeout} ms, probably for a lock or a limiter`;
    const remedy =
      "take locks and do slow work inside steps, because a wait or a retry never releases a lock around a call";
    onError(new AlmanacError("workflow_stalled", message, { remedy }));
  }
  await change;
  removeListener();
}

/**
 * Watches a function whose job is suspended. One of its branches may be awaiting something outside
 * a step, which JavaScript cannot detect. If that branch then makes a call or ends the function, an
 * entry records that. The entry wakes the job, and tells the next replay what to wait for.
 *
 * Usually nothing happens, and the garbage collector frees the function together with this watch.
 */
export async function storeLateCalls(
  writer: HistoryWriter,
  suspensionEntry: Draft | undefined,
  onError: (error: unknown) => void,
): Promise<void> {
  const { execution } = writer;
  await execution.nextChange();
  try {
    // The suspension may not have arrived yet, and a history must have no gap.
    if (suspensionEntry) await writer.write(suspensionEntry);
    // Only a delivery can make the job dead, so the next replay must run into the same misuse.
    await execution.settle().catch(() => {});
    if (execution.failed) await writer.markEnded();
    else await writer.append(execution.end ? { ended: true } : {});
  } catch (error) {
    const superseded = error instanceof Snooze || hasReason(error, "job_lost");
    if (!superseded) onError(error);
  }
}
