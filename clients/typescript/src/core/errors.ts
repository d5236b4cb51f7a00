import type { Error as ItemError } from "../gen/almanac/v1/error_pb.js";
import { shareAcrossCopies } from "./copies.js";

/** Why a call failed. The manual's page "Errors and retries" explains each reason. */
export type Reason =
  | "already_exists"
  | "busy"
  | "cancel_ignored"
  | "cancelled"
  | "closed"
  | "compacted"
  | "compare_failed"
  | "conflict"
  | "deadline_exceeded"
  | "disk_full"
  | "enqueue_outside_step"
  | "history_large"
  | "history_mismatch"
  | "invalid_argument"
  | "item_refused"
  | "job_failed"
  | "job_lost"
  | "job_timeout"
  | "not_found"
  | "permission_denied"
  | "quota_exceeded"
  | "rate_limited"
  | "result_lost"
  | "signal_unread"
  | "step_skipped"
  | "step_stalled"
  | "too_large"
  | "unauthenticated"
  | "unavailable"
  | "unimplemented"
  | "unknown_outcome"
  | "unknown_task"
  | "worker_stuck"
  | "workflow_cancelling"
  | "workflow_dead"
  | "workflow_stalled"
  | (string & {});

/** The event operation for which the cluster rejected a transaction. */
export interface Refusal {
  /**
   * The index of the operation among the transaction's event operations. A job's ack or step comes
   * first.
   */
  readonly index: number;
  /** The result that the operation would have had on its own, such as "already_due". */
  readonly answer: string;
  /** Why the topic rejected an event, such as "quota_exceeded"; otherwise empty. */
  readonly reason: Reason;
}

interface Details {
  readonly remedy?: string | undefined;
  readonly retryAfter?: number | undefined;
  readonly refused?: Refusal | undefined;
  readonly cause?: unknown;
}

/** A failed call. Branch on its `reason`, never on its message. */
export class AlmanacError extends Error {
  override name = "AlmanacError";
  readonly reason: Reason;
  /** A suggested action; may be empty. */
  readonly remedy: string;
  /** For "rate_limited": how many milliseconds to wait. */
  declare readonly retryAfter?: number;
  /** For "item_refused": the rejected operation. */
  declare readonly refused?: Refusal;

  constructor(reason: Reason, message: string, { remedy = "", retryAfter, refused, cause }: Details = {}) {
    super(message, cause === undefined ? {} : { cause });
    this.reason = reason;
    this.remedy = remedy;
    if (retryAfter) this.retryAfter = retryAfter;
    if (refused) this.refused = refused;
  }
}
shareAcrossCopies(AlmanacError, "AlmanacError");

/** A write that may have taken effect, or may still do so. */
export class UnknownOutcomeError extends AlmanacError {
  override name = "UnknownOutcomeError";

  constructor(message: string, cause?: unknown, retryAfter?: number) {
    const remedy = "the write may or may not have taken effect: read the data before you retry";
    super("unknown_outcome", message, { remedy, cause, retryAfter });
  }
}
shareAcrossCopies(UnknownOutcomeError, "UnknownOutcomeError");

/** An error of TLS or of a proxy. Whatever its reason, it is not the cluster's answer. */
export class TransportError extends AlmanacError {}

export function hasReason(error: unknown, ...reasons: Reason[]): error is AlmanacError {
  return error instanceof AlmanacError && reasons.includes(error.reason);
}

export function invalid(message: string, remedy?: string): AlmanacError {
  return new AlmanacError("invalid_argument", message, { remedy });
}

export function closedError(): AlmanacError {
  return new AlmanacError("closed", "the client is closed");
}

export function cancelled(signal?: Pick<AbortSignal, "reason">): AlmanacError {
  return new AlmanacError("cancelled", "the call was aborted", { cause: signal?.reason });
}

/** Creates an error that a node has reported. */
export function reported(reason: Reason, message: string, details: Details): AlmanacError {
  if (reason === "unknown_outcome") return new UnknownOutcomeError(message, undefined, details.retryAfter);
  return new AlmanacError(reason, message, details);
}

/** Converts the error of one item in a batch. */
export function itemError({ message, detail }: ItemError): AlmanacError {
  const retryAfter = Number(detail?.retryAfterMs ?? 0);
  const refused = detail?.refused && refusal(detail.refused);
  return reported(detail?.reason || "internal", message, { remedy: detail?.remedy, retryAfter, refused });
}

/** Converts a RefusedItem, whose JSON form omits empty fields. */
export function refusal({
  item = 0,
  answer = "",
  reason = "",
}: {
  item?: number;
  answer?: string;
  reason?: string;
}): Refusal {
  return {
    index: item,
    answer: answer.replace(/^(PUBLISH_OUTCOME|EVENT_ANSWER|ACK_OUTCOME|RECORD_OUTCOME)_/, "").toLowerCase(),
    reason,
  };
}

/** Returns an error's reason, or for a refused transaction that of the operation at fault. */
export function underlyingReason(error: unknown): Reason | undefined {
  return error instanceof AlmanacError ? error.refused?.reason || error.reason : undefined;
}
