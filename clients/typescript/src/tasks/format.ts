import { randomUUID } from "node:crypto";
import { wallTime } from "../core/clock.js";
import { invalid } from "../core/errors.js";
import { decodeStored, encodeStored } from "../core/stored.js";

// The format of tasks, which all clients share. docs/reference/jobs.md specifies it.

export const group = "workers";
/** Marks the schedules that tasks own. */
export const cronHeader = "task-cron";
export const schedulePrefix = "task.";

/** Formatting the time is slow, and many IDs have the same. */
let latest = { time: Number.NaN, digits: "" };

/** Returns 32 hexadecimal digits that start with the time, which keeps the index of IDs compact. */
export function newId(): string {
  const uuid = randomUUID(); // Unlike randomBytes, it draws from a buffer. Its middle is not random.
  const time = wallTime();
  if (time !== latest.time) latest = { time, digits: time.toString(16).padStart(12, "0") };
  return latest.digits + uuid.slice(0, 8) + uuid.slice(-12);
}

export function encodeArgs(args: readonly unknown[]): Uint8Array {
  // JSON would turn an omitted argument into null, which defeats a parameter's default.
  const stated = args.slice(0, args.findLastIndex((arg) => arg !== undefined) + 1);
  if (stated.includes(undefined)) {
    throw invalid("only the last arguments may be undefined, because JSON would make it null; pass a value instead");
  }
  return encodeStored("the arguments", { args: stated }, Infinity);
}

/** Keyword arguments become one more argument. */
export function decodeArgs(payload: Uint8Array): unknown[] {
  if (payload.length === 0) return [];
  const call: unknown = decodeStored(payload);
  if (!isObject(call)) throw new TypeError('the payload must be an object such as {"args": [17]}');
  const { args = [], kwargs = {}, ...others } = call;
  const [other] = Object.keys(others);
  if (other !== undefined) throw new TypeError(`the payload may have only "args" and "kwargs", but has "${other}"`);
  if (!Array.isArray(args)) throw new TypeError('"args" must be an array');
  if (!isObject(kwargs)) throw new TypeError('"kwargs" must be an object');
  return Object.keys(kwargs).length > 0 ? [...args, kwargs] : args;
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
