import { AlmanacError } from "../core/errors.js";
import { Snooze } from "../core/verdicts.js";
import { type JobRecord, type JobStep, StepState } from "../gen/almanac/v1/records_pb.js";

// Up to 0.5.0, a task could sleep, wait for a signal, and wait for children. Its job can stay
// stored for a year. A handler without those calls would skip the wait, or publish the children
// again.

/**
 * For each client, the fields of the step that has published children. The first is the prefix of
 * their IDs.
 */
const childrenFormats = [
  { required: ["prefix", "topic", "count"], optional: ["keys", "hashes"] }, // Go
  { required: ["prefix", "original_topic", "keys"], optional: ["hashes"] }, // Python
  { required: ["idPrefix", "originalTopic", "keys"], optional: ["hashes"] }, // TypeScript
] as const;

/**
 * Reports whether a task has stored a sleep, a wait or children. A signal that it has not awaited
 * is none.
 */
export function holdsWait({ steps }: JobRecord): boolean {
  return steps.some((step) => step.state !== StepState.DONE || listsChildren(step));
}

/** Returns the answer to a job whose record holds a wait. The worker reports its cause. */
export function postponeWait(address: string): Snooze {
  const message = `the job ${address} uses a wait of tasks, which a worker of 0.5.0 must finish`;
  const remedy = "keep a worker of 0.5.0 running until such jobs have ended, or cancel the job";
  return Object.assign(new Snooze("1m"), { cause: new AlmanacError("unimplemented", message, { remedy }) });
}

/** The test is strict, because the value of an ordinary step may have similar fields. */
function listsChildren({ value }: JobStep): boolean {
  const fields = parseObject(value);
  const names = Object.keys(fields);
  return childrenFormats.some(({ required, optional }) => {
    const allowed: string[] = [...required, ...optional];
    const sameNames = required.every((name) => names.includes(name)) && names.every((name) => allowed.includes(name));
    const prefix = fields[required[0]];
    return sameNames && typeof prefix === "string" && /^[\da-f]{32}$/.test(prefix);
  });
}

/** Returns no fields for anything but a JSON object. */
function parseObject(value: Uint8Array): Record<string, unknown> {
  const text = new TextDecoder().decode(value);
  if (!text.startsWith("{")) return {};
  try {
    return JSON.parse(text);
  } catch {
    return {};
  }
}
