import { AlmanacError, TransportError, UnknownOutcomeError, underlyingReason } from "../core/errors.js";

/** How far a failed attempt got. Only an attempt with an unknown outcome may have had an effect. */
export type Outcome = "not sent" | "rejected" | "unknown";

/** The failure of one attempt. It never reaches the application. */
export class Failure {
  constructor(
    readonly error: AlmanacError,
    readonly outcome: Outcome = error instanceof UnknownOutcomeError ? "unknown" : "rejected",
  ) {}
}

interface Rule {
  readonly retry: "always" | "if repeatable" | "if not sent" | "never";
  /** Another node may do better. */
  readonly failOver?: true;
  /** The error proves that no earlier attempt of the write took effect. */
  readonly conclusive?: true;
}

/** The table in the manual's page "Errors and retries". */
const rules: [reasons: string, Rule][] = [
  ["not_leader busy", { retry: "always" }],
  ["uninitialized", { retry: "always", failOver: true }],
  ["unavailable stopped unknown_outcome range_not_found", { retry: "if repeatable", failOver: true }],
  ["wrong_range restamp locked", { retry: "if repeatable" }],
  ["deadline_exceeded cancelled closed unauthenticated unimplemented", { retry: "never" }],
  [
    "invalid_argument compare_failed conflict item_refused compacted future_revision",
    { retry: "never", conclusive: true },
  ],
];
const ruleByReason = new Map(rules.flatMap(([reasons, rule]) => reasons.split(" ").map((r) => [r, rule] as const)));

export function ruleFor({ reason }: AlmanacError): Rule {
  return ruleByReason.get(reason) ?? { retry: "if not sent" };
}

/** A call is repeatable if a second execution does no harm. */
export function mayRetry({ error, outcome }: Failure, repeatable: boolean): boolean {
  const { retry } = ruleFor(error);
  if (retry === "never") return false;
  return retry === "always" || outcome === "not sent" || (retry === "if repeatable" && repeatable);
}

/**
 * Reports whether an error is due to the cluster's state, so that the same call may succeed later.
 */
export function isTransient(error: unknown): error is AlmanacError {
  if (!(error instanceof AlmanacError)) return false;
  const limits = ["deadline_exceeded", "rate_limited", "disk_full", "quota_exceeded"];
  return mayRetry(new Failure(error), true) || limits.includes(underlyingReason(error) ?? "");
}

/** Reports whether a call to a cluster that the client has reached before may succeed later. */
export function isOutage(error: unknown): boolean {
  return error instanceof TransportError || isTransient(error);
}

/** Returns the error of a write that failed after an earlier attempt may have taken effect. */
export function afterUnknownOutcome(error: AlmanacError): AlmanacError {
  if (error instanceof UnknownOutcomeError || ruleFor(error).conclusive) return error;
  return new UnknownOutcomeError(`the outcome of the write is unknown: ${error.message}`, error);
}

/** Exponential backoff from 10 ms to 1 s, with jitter. */
export function backoff(retries: number): number {
  return (Math.min(10 * 2 ** retries, 1000) * (1 + Math.random())) / 2;
}
