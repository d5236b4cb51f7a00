import { randomUUID } from "node:crypto";
import { wallTime } from "../core/clock.js";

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
