import { randomUUIDv7 } from "node:crypto";

// The format of tasks, which all clients share. docs/reference/jobs.md specifies it.

export const group = "workers";
/** Marks the schedules that tasks own. */
export const cronHeader = "task-cron";
export const schedulePrefix = "task.";

/** Returns 32 hexadecimal digits that start with the time, which keeps the index of IDs compact. */
export function newId(): string {
  return randomUUIDv7().replaceAll("-", "");
}
