import { invalid } from "../core/errors.js";
import { printTime } from "../core/temporal.js";
import { type Duration, isDuration, millis, type Optional } from "../core/values.js";
import type { Requirement } from "../transport/level.js";
import type { EventData } from "./events.js";

// Two headers of an event are instructions for the cluster. docs/reference/jobs.md specifies them.

export const attemptsHeader = "almanac-attempts";
export const expiresHeader = "almanac-expires-ms";
/** Older nodes would ignore the headers. */
const instructionLevel = 10;

const maxAttempts = 1_000_000;
/** This is 31 years, so a number from here on is almost certainly a time, as from `Date.now()`. */
const timestampThreshold = 1e12;

export type Instructions = Optional<{
  /** The number of failures after which this job is dead, instead of its task's or its queue's. */
  attempts: number;
  /**
   * How long after its due time the job may still start an attempt. After that, it is cancelled as
   * expired, or is dead if an attempt has failed. A job that has stored a step does not expire.
   */
  expires: Duration;
}>;

/** Returns the headers for the stated instructions. */
export function encodeInstructions({ attempts, expires }: Instructions): Record<string, string> {
  const headers: Record<string, string> = {};
  if (attempts !== undefined) headers[attemptsHeader] = String(checkAttempts(attempts));
  if (expires !== undefined) headers[expiresHeader] = String(expiryMillis(expires));
  return headers;
}

function checkAttempts(attempts: number): number {
  if (areValidAttempts(attempts)) return attempts;
  throw invalid(`the attempts of a job must be an integer from 1 to ${maxAttempts}`, "omit them to use the task's");
}

function areValidAttempts(attempts: number): boolean {
  return Number.isInteger(attempts) && attempts >= 1 && attempts <= maxAttempts;
}

function expiryMillis(expires: Duration): number {
  const ms = isDuration(expires) ? millis(expires) : 0;
  if (ms > 0 && ms < timestampThreshold) return ms;
  const remedy =
    'state how long after its due time the job may start, as in "5m"; for a deadline, subtract the due time';
  throw invalid(`expires must be a positive duration, but is ${printTime(expires)}`, remedy);
}

/** Returns an event's own number of attempts, unless it has none or an invalid one. */
export function statedAttempts(event: EventData): number | undefined {
  const text = Buffer.from(event.headers[attemptsHeader] ?? []).toString();
  return /^\d+$/.test(text) && areValidAttempts(Number(text)) ? Number(text) : undefined;
}

/** Returns what the cluster must support for an event with these headers, if anything. */
export function requirementOf(headers: readonly { readonly name?: string }[]): Requirement | undefined {
  const name = headers.find(({ name }) => name === attemptsHeader || name === expiresHeader)?.name;
  if (name === undefined) return undefined;
  return { feature: `the option ${name === attemptsHeader ? "attempts" : "expires"}`, level: instructionLevel };
}
