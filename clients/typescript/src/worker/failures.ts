import { inspect } from "node:util";
import { withoutClientFrames } from "../core/frames.js";
import { maxNameBytes } from "../core/stored.js";
import { GiveUp, Snooze, withoutRetry } from "../core/verdicts.js";
import { workflowPrefix } from "../events/events.js";
import { causedByMisuse } from "../steps/permanent.js";
import { isWorkflow, type Job, taskName } from "./job.js";

/** The cluster keeps this much of an error. */
const maxErrorBytes = 1024;
const maxUnsupportedDelay = 60_000;

/** Postpones a job that can run once a deploy or an upgrade has ended. The worker reports the cause. */
export function snoozeUnsupported(job: Job, cause: Error): Snooze {
  return Object.assign(new Snooze(Math.min(1000 * 2 ** (job.attempt - 1), maxUnsupportedDelay)), { cause });
}

/** Reports whether a handler's error makes its job dead at once. */
export function givesUp(job: Job, error: unknown): boolean {
  if (error instanceof GiveUp || job.steps?.exceedsLimit(error)) return true;
  // A workflow detects its own misuse, and must be able to compensate for any other failure of a step.
  return causedByMisuse(error) && !isWorkflow(job);
}

const workflowEnds = new WeakSet<GiveUp>();

/** Marks a GiveUp that the worker has made from another error of a workflow, which a later retry may cure. */
export function markWorkflowEnd(verdict: GiveUp): void {
  workflowEnds.add(verdict);
}

export function endsWorkflow(error: unknown): boolean {
  return error instanceof GiveUp && workflowEnds.has(error);
}

/** Returns the text that the cluster stores. It omits the job's ID, so that equal failures stay equal. */
export function describeFailure(error: unknown, step: string | undefined): string {
  // The client's frames would leave no room for those of the application.
  const text = withoutClientFrames(print(withoutRetry(error)));
  const [firstLine = "", ...rest] = truncate(text, maxErrorBytes).split("\n");
  const suffix = inStep(step);
  const summary = truncate(firstLine, maxErrorBytes - Buffer.byteLength(suffix)) + suffix;
  return truncate([summary, ...rest].join("\n"), maxErrorBytes);
}

/** Adds a remedy to the first line of a message, and cuts that so that the cluster keeps the whole remedy. */
export function withRemedy(type: string, message: string, remedy: string): string {
  const reserved = Buffer.byteLength(`${type}: ; ${remedy}${inStep("")}`) + maxNameBytes;
  const [firstLine = "", ...rest] = message.split("\n");
  return [`${truncate(firstLine, maxErrorBytes - reserved)}; ${remedy}`, ...rest].join("\n");
}

/** The default of a worker's `onError`. */
export function logError(group: string, error: unknown, job?: Job): void {
  const place = job ? `, ${describeJob(job)}${inStep(job.steps?.originOf(error))}` : "";
  console.error("%s", `almanac: worker of ${group}${place}:`, error);
}

function describeJob(job: Job): string {
  const name = job.id ? `job ${JSON.stringify(job.id)}` : `job ${job.handle} of partition ${job.partition}`;
  const task = taskName(job);
  if (task.startsWith(workflowPrefix)) return `workflow ${JSON.stringify(task.slice(workflowPrefix.length))}, ${name}`;
  return task ? `task ${JSON.stringify(task)}, ${name}` : name;
}

function inStep(step: string | undefined): string {
  // The failure may be that the name is too long, or is no string.
  return step === undefined ? "" : ` (in step ${JSON.stringify(truncate(print(step), maxNameBytes))})`;
}

export function print(value: unknown): string {
  try {
    return typeof value === "string" ? value : inspect(value);
  } catch {
    return "the handler threw a value that cannot be printed"; // Otherwise the process would end.
  }
}

export function truncate(text: string, maxBytes: number): string {
  const { read } = new TextEncoder().encodeInto(text, new Uint8Array(Math.max(maxBytes, 0)));
  return text.slice(0, read).toWellFormed();
}
