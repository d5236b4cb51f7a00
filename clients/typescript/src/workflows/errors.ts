import { shareAcrossCopies } from "../core/copies.js";
import { AlmanacError } from "../core/errors.js";
import { withoutClientFrames } from "../core/frames.js";
import { GiveUp } from "../core/verdicts.js";
import { markWorkflowEnd, print, withRemedy } from "../worker/failures.js";

/**
 * The final failure of a workflow's step. It has only the type and the message of the original
 * error, because it must be the same in every replay.
 */
export class StepError extends Error {
  override name = "StepError";

  constructor(
    /** The step's name. */
    readonly step: string,
    /** The name of the original error, such as "TypeError". */
    readonly type: string,
    message: string,
  ) {
    super(message);
  }
}
shareAcrossCopies(StepError, "StepError");

/**
 * The open calls of a cancelled workflow throw this once. Afterwards, it may only run steps with
 * `cancellable: false`. If the error escapes, the job ends as "cancelled".
 */
export class Cancelled extends Error {
  override name = "Cancelled";

  constructor() {
    super("the workflow was cancelled");
  }
}
shareAcrossCopies(Cancelled, "Cancelled");

/** Reports whether an error is a cancel, or holds one. */
export function isCancelled(error: unknown): boolean {
  return heldErrors(error).some((held) => held instanceof Cancelled);
}

/** Returns an error, and all errors that it wraps or joins at any depth. */
export function heldErrors(error: unknown): unknown[] {
  const held = new Set([error]); // Causes can form a cycle.
  for (const outer of held) {
    if (!(outer instanceof Error)) continue;
    const joined: unknown[] = outer instanceof AggregateError ? outer.errors : [];
    for (const inner of [...joined, outer.cause]) held.add(inner);
  }
  return [...held];
}

/** Returns the command that rewinds a job to a call. It omits the job, so that equal failures stay equal. */
export function rewindCommand(call = ""): string {
  const stated = call.slice(call.indexOf(" ") + 1);
  // A line break or a backtick would end the command inside its quotes.
  const name = stated === "" || /[\p{C}\p{Zl}\p{Zp}`]/u.test(stated) ? "NAME" : stated;
  const quoted = /^[\w./:-]+$/.test(name) ? name : `'${name.replaceAll("'", "'\\''")}'`;
  return `\`almanac event retry QUEUE --group workers --id ID --from-step ${quoted}\``;
}

/** It advises no rewind, which most such jobs do not need, and which starts their timers again. */
export function mismatch(how: string, deploy: string): AlmanacError {
  const afterwards = 'then retry the job, and only if it fails again, see "Repair a workflow" in the manual';
  return mismatchError(how, `${deploy}; ${afterwards}`);
}

/** `guard` is one that the history has, and that the function has not asked. */
export function callMismatch(how: string, guard: string | undefined): AlmanacError {
  const deploy = 'guard the change with flow.changed, as "Change a workflow" in the manual shows';
  if (guard === undefined) return mismatch(how, deploy);
  const cause = `if a rollback has removed the guard ${JSON.stringify(guard)}, the job has run under newer code`;
  const cure = "deploy that guard again, with an empty step if its work must not run";
  return mismatch(how, `${cause}: ${cure}; otherwise, ${deploy}`);
}

/** No rewind changes the arguments. */
export function argumentMismatch(cause: unknown): AlmanacError {
  return mismatchError(summarize(cause).message, "deploy code that accepts these arguments");
}

/** The message repeats the remedy, because the stored error ends before the properties. */
function mismatchError(how: string, remedy: string): AlmanacError {
  const message = withRemedy("AlmanacError", `the workflow differs from its history: ${how}`, remedy);
  return new AlmanacError("history_mismatch", message, { remedy });
}

export function historyFull(detail: string): AlmanacError {
  const repair = `guard that with flow.changed, and rewind to the last step with: ${rewindCommand()}`;
  const remedy = `let a long loop return flow.restart(...); to repair this job, ${repair}`;
  return new AlmanacError("too_large", `the history is full: ${detail}`, { remedy });
}

export function historyLarge(entries: number, bytes: number): AlmanacError {
  const message = `the history has ${entries} entries and ${bytes} bytes, and the job dies at 999 entries or 4 MiB`;
  return new AlmanacError("history_large", message, { remedy: "let a long loop return flow.restart(...)" });
}

export function signalsUnread(count: number): AlmanacError {
  const message = `the workflow has returned with ${count} unread ${count === 1 ? "signal" : "signals"}`;
  const remedy = "receive them before the end, or send them with signalOrStart, which restarts the workflow";
  return new AlmanacError("signal_unread", message, { remedy });
}

export function stepStalled(call: string, how: string): AlmanacError {
  const remedy = "give it the option timeout, begin it with `const { signal } = flow`, and pass that to its calls";
  return new AlmanacError("step_stalled", `"${call}" has no time limit, and ${how}`, { remedy });
}

const awaitEveryCall =
  "await every call, and replace forEach(async ...) with for...of or await Promise.all(items.map(...))";

/** `cause` is the call's error, if it has failed. */
export function notAwaited(call: string, cause?: unknown): AlmanacError {
  const failure = cause === undefined ? "" : `, which has failed: ${summarize(cause).message}`;
  const message = `the workflow has returned without awaiting "${call}"${failure}`;
  return new AlmanacError("step_skipped", message, { remedy: awaitEveryCall, cause });
}

/** The call's branch may also have lost a race between two functions, which the client cannot see. */
export function notStarted(call: string): AlmanacError {
  const join = "if you catch the failure of a branch, wait for the others with Promise.allSettled";
  const example = "Promise.race([work(), flow.sleep(...).then(...)])";
  const race = `in a race between two functions, replace one with a promise of the flow, as in ${example}`;
  const message = `the workflow has returned without awaiting "${call}", which has not started`;
  return new AlmanacError("step_skipped", message, { remedy: `${awaitEveryCall}; ${join}; ${race}` });
}

/** It is only a warning, because the call may belong to the loser of a race. */
export function stepOvertaken(call: string): AlmanacError {
  const remedy = "await every step, unless it has lost a race";
  return new AlmanacError("step_skipped", `"${call}" has not run, because the workflow had returned`, { remedy });
}

const forceCancel = "then end the job with a forced cancel";

export function cancelIgnored(call: string, isStep: boolean): AlmanacError {
  const cleanup = isStep
    ? "if this step cleans up, give it cancellable: false, and retry the job, unless a later cleanup has run"
    : "a cleanup can only run steps with cancellable: false, so let one enqueue a job that waits";
  const prevention = "throw Cancelled again after catching it, and put limiters inside steps";
  const remedy = `${prevention}; ${cleanup}; otherwise, do any missing cleanup by hand, and ${forceCancel}`;
  return new AlmanacError("cancel_ignored", `the workflow was cancelled, but continues with "${call}"`, { remedy });
}

export function cleanupSkipped(call: string): AlmanacError {
  const message = `the cancel has skipped "${call}", which may be the cleanup after a failed step`;
  const repair = "if it is, do its work and the rest of the cleanup by hand, and give such steps cancellable: false";
  return new AlmanacError("step_skipped", message, { remedy: `${repair}; ${forceCancel}` });
}

export function branchSkipped(call: string): AlmanacError {
  const message = `the cancel has skipped the rest of the branch at "${call}"`;
  const repair = "do the rest of its cleanup by hand, and wait for all branches with Promise.allSettled";
  return new AlmanacError("step_skipped", message, { remedy: `${repair}; ${forceCancel}` });
}

export function resultLost(call: string, index: number, queue: string): AlmanacError {
  const problem = `the result of child ${index} of "${call}" is missing`;
  const message = `${problem}, so the workflow cannot tell whether that child has succeeded`;
  const rewind = `to run all these children again, rewind: ${rewindCommand(call)}`;
  return new AlmanacError("result_lost", message, { remedy: `raise the retention of the queue "${queue}"; ${rewind}` });
}

/** Returns the verdict that makes a job dead because of an error. It prints with that error's type and frames. */
export function fatal(cause: unknown, note = cause instanceof AlmanacError ? cause.remedy : ""): GiveUp {
  const { type, message } = cause instanceof StepError ? cause : summarize(cause);
  const verdict = new GiveUp(note ? withRemedy(type, message, note) : message, { cause });
  const frames = withoutClientFrames(framesOf(cause) ?? framesOf(verdict) ?? "");
  // The cause follows with all frames. Node would elide more than three, because they repeat those.
  const firstFrames = frames.split("\n").slice(1, 4);
  verdict.stack = [`${type}: ${verdict.message}`, ...firstFrames].join("\n");
  if (!(cause instanceof GiveUp)) markWorkflowEnd(verdict);
  return verdict;
}

/** Replaces the frames of a stored failure, which are all the client's, with those of other errors. */
export function setFrames(error: StepError, ...sources: unknown[]): StepError {
  error.stack = `${error.name}: ${error.message}${sources.map((source) => framesOf(source) ?? "").join("")}`;
  return error;
}

function framesOf(thrown: unknown): string | undefined {
  const { stack, message } = Object(thrown);
  // A message can quote the stack of another job.
  return print(stack)
    .replace(`: ${print(message)}`, "")
    .match(/\n {4}at .*/s)?.[0];
}

export function summarize(thrown: unknown): { type: string; message: string } {
  const error = Object(thrown);
  if (typeof error.message !== "string") return { type: "Error", message: print(thrown) };
  // Many subclasses of Error do not set their name.
  const type = error.name === "Error" ? error.constructor?.name : error.name;
  return { type: print(type || "Error"), message: error.message };
}
