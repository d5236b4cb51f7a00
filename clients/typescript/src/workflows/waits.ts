import type { Open, WaitCall } from "./calls.js";
import type { ChildRunner } from "./children.js";
import type { Execution } from "./execution.js";
import type { Outcome } from "./history.js";
import type { RecordView } from "./record.js";

interface FinishedWait {
  readonly call: Open;
  readonly outcome: Outcome;
  /** When the wait's cause occurred. For a signal, that can be before the call. */
  readonly time: number;
}

/** Returns the wait that has finished first. At equal times, signals go first, and then the earlier call. */
export function firstFinished(execution: Execution, view: RecordView, children: ChildRunner): FinishedWait | undefined {
  const finished = execution.calls("sleep", "receive", "children").flatMap((call) => {
    if (call.kind === "children") return endedAt(call, children.endOf(call));
    return signalled(call, execution, view) ?? timedOut(call, view);
  });
  const rank = ({ outcome }: FinishedWait): number => outcome.signal ?? view.signals.length;
  return finished.sort((a, b) => a.time - b.time || rank(a) - rank(b))[0];
}

/** Returns the end of the first open sleep or timeout, or Infinity if there is none. */
export function firstTimer(execution: Execution): number {
  return Math.min(...execution.calls("sleep", "receive").map(({ until }) => until ?? Infinity));
}

function signalled(call: Open<WaitCall>, { taken }: Execution, { signals }: RecordView): FinishedWait | undefined {
  const { id, at, names, until = Infinity } = call;
  // A late signal does not end the search, because a relayed signal can be older than the one before it.
  const index = signals.findIndex(({ name, atMs }, i) => names?.includes(name) && !taken.has(i) && atMs <= until);
  const signal = signals[index];
  if (!signal) return undefined;
  const time = Number(signal.atMs);
  return { call, time, outcome: { call: id, signal: index, name: signal.name, end: Math.max(time, at) } };
}

/** Uses the time of the last read, because a later signal could still precede the timeout. */
function timedOut(call: Open<WaitCall>, view: RecordView): FinishedWait[] {
  const { until = Infinity } = call;
  return until <= view.time ? endedAt(call, until) : [];
}

function endedAt(call: Open, time: number | undefined): FinishedWait[] {
  return time === undefined ? [] : [{ call, time, outcome: { call: call.id, end: time } }];
}
