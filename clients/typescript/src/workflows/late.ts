import { hasReason } from "../core/errors.js";
import { Snooze } from "../core/verdicts.js";
import type { HistoryWriter } from "./writer.js";

/**
 * Watches a function whose job is suspended. One of its branches may be awaiting something outside
 * a step, which JavaScript cannot detect. If that branch then makes a call or ends the function, an
 * entry records that. The entry wakes the job, and tells the next replay what to wait for.
 *
 * Usually nothing happens, and the garbage collector frees the function together with this watch.
 */
export async function storeLateCalls(writer: HistoryWriter, onError: (error: unknown) => void): Promise<void> {
  const { execution } = writer;
  await execution.nextChange();
  try {
    await execution.settle();
    await writer.append(execution.end ? { ended: true } : {});
  } catch (error) {
    const superseded = error instanceof Snooze || hasReason(error, "job_lost");
    if (!superseded) onError(error);
  }
}
