import { settlesWithin } from "../core/clock.js";
import type { JobStep } from "../gen/almanac/v1/records_pb.js";
import { mismatch } from "./errors.js";
import type { Execution } from "./execution.js";
import { type Entry, requiredCalls } from "./history.js";

/** How long a replay waits for a branch that may be awaiting something outside a step. */
const lateCallTimeout = 5000;

/** Leads a function that has just started through its history. It throws if the two differ. */
export async function replay(
  execution: Execution,
  history: readonly Entry[],
  signals: readonly JobStep[],
): Promise<void> {
  const present = history.findLastIndex((entry) => requiredCalls(entry).length > 0);
  await execution.settle();
  for (const [index, entry] of withoutForgotten(history).entries()) {
    for (const call of requiredCalls(entry)) {
      if (!(await reaches(execution, () => execution.hasMade(call)))) throw mismatch(`it does not reach "${call}"`);
    }
    execution.inPast = index < present;
    await execution.apply(entry, signals);
  }
  if (history.at(-1)?.ended && !(await reaches(execution, () => execution.end !== undefined))) {
    throw mismatch("it does not reach its end", "move slow work into steps");
  }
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
async function reaches(execution: Execution, condition: () => boolean): Promise<boolean> {
  while (!condition()) {
    if (execution.end) return false;
    // A function without an open call cannot be waiting for the replay, so it gets all the time it needs.
    if (execution.open.size === 0) await execution.nextChange();
    else if (!(await settlesWithin(execution.nextChange(), lateCallTimeout))) return false;
    await execution.settle();
  }
  return true;
}
