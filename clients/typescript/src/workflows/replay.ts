import type { Run } from "../worker/runners.js";
import { callMismatch, mismatch, summarize } from "./errors.js";
import type { Execution } from "./execution.js";
import { type Entry, requiredCalls } from "./history.js";
import { awaitFunction, awaitLateCall } from "./late.js";
import type { HistoryWriter } from "./writer.js";

/** Leads a function that has just started through its history. It throws if the two differ. */
export async function replay(writer: HistoryWriter, history: readonly Entry[], run: Run): Promise<void> {
  const { execution } = writer;
  const { signals } = writer.view;
  const present = history.findLastIndex((entry) => requiredCalls(entry).length > 0);
  await execution.settle();
  for (const [index, entry] of withoutForgotten(history).entries()) {
    for (const call of requiredCalls(entry)) {
      if (!(await reaches(writer, run, () => execution.hasMade(call)))) throw missingCall(execution, call);
    }
    execution.inPast = index < present;
    await execution.apply(entry, signals);
  }
  if (history.at(-1)?.ended && !(await reaches(writer, run, () => execution.end !== undefined))) {
    throw mismatch("it does not reach its end", "move slow work into steps");
  }
  await run.reclaimSlot();
}

function missingCall(execution: Execution, call: string): Error {
  const { result } = execution;
  const { guard } = execution.nextStored();
  if (!result || "value" in result) return callMismatch(`it does not reach "${call}"`, guard);
  const { type, message } = summarize(result.error);
  const error = callMismatch(`it does not reach "${call}", because it throws ${type}: ${message}`, guard);
  error.cause = result.error;
  return error;
}

function withoutForgotten(history: readonly Entry[]): Entry[] {
  const forgotten = new Set<string | undefined>();
  const entries: Entry[] = [];
  for (const entry of history.toReversed()) {
    entries.push({ ...entry, outcomes: entry.outcomes?.filter(({ call, error }) => !(error && forgotten.has(call))) });
    for (const call of entry.forget ?? []) forgotten.add(call);
  }
  return entries.reverse();
}

/** Waits until the function meets a condition, and returns false if it does not. */
async function reaches(writer: HistoryWriter, run: Run, condition: () => boolean): Promise<boolean> {
  const { execution, job } = writer;
  while (!condition()) {
    if (execution.end) return false;
    job.signal.throwIfAborted();
    if (execution.open.size === 0) await awaitFunction(writer, run.onError);
    else if (!(await awaitLateCall(execution, run))) return false;
    await execution.settle();
  }
  return true;
}
