import type { MessageInitShape } from "@bufbuild/protobuf";
import { shareAcrossCopies } from "../core/copies.js";
import { AlmanacError, invalid } from "../core/errors.js";
import { checkEffect } from "../core/scopes.js";
import { checkName, decodeStored, encodeStored } from "../core/stored.js";
import { enumName, toDate } from "../core/values.js";
import * as api from "../gen/almanac/v1/records_pb.js";
import { type EventRef, encodeRef } from "./events.js";

/**
 * The ends of a job that have no result. A "finished" job has no stored outcome, and an "unknown"
 * one has not been published, or its retention has ended.
 */
export type FailedStatus = "dead" | "cancelled" | "finished" | "unknown";

/** A job that sleeps or waits for a signal is "snoozed". */
export type JobStatus = "pending" | "ready" | "running" | "backoff" | "snoozed" | "succeeded" | FailedStatus;

/** Only a job that is not a workflow can have a "duplicate", whose name keeps its first value. */
export type SignalOutcome = "sent" | "duplicate";

/**
 * After a crash, an attempt is "missed_deadline", or "lost" if its worker had a stream. A workflow's
 * attempt is "snoozed" when it begins to wait.
 */
export type AttemptOutcome = "running" | "succeeded" | "failed" | "missed_deadline" | "lost" | "snoozed" | "cancelled";

/** One delivery of a job to a worker. */
export interface Attempt {
  /** Undefined if the cluster does not know it. */
  readonly started: Date | undefined;
  /** Undefined while the attempt runs. */
  readonly ended: Date | undefined;
  /** The worker's name; empty if the cluster does not know it. */
  readonly worker: string;
  readonly outcome: AttemptOutcome;
  /** Why the attempt has failed; may be empty. */
  readonly error: string;
}

/** Why an unfinished job is not running. The manual's page "Rules of tasks and workflows" explains each reason. */
export type WaitReason =
  | "due_time"
  | "backoff"
  | "snooze"
  | "pause"
  | "dead_key"
  | "no_worker"
  | "key"
  | "same_id"
  | "rate_limit"
  | "concurrency_limit"
  | "capacity"
  | "busy_workers";

export interface JobState<Result = unknown> {
  readonly status: JobStatus;
  /** Whether the job is a started workflow that was asked to cancel, and has not ended. */
  readonly cancelling: boolean;
  /** The last value that the handler has passed to `job.progress`. */
  readonly progress: unknown;
  readonly result: Result | undefined;
  /** The last error of a job that is dead or unfinished; may be empty. */
  readonly error: string;
  /** The number of failures since the last new step. */
  readonly failures: number;
  /** When a job that is pending, in backoff or snoozed becomes ready. */
  readonly next: Date | undefined;
  /** The latest ten failed attempts and the last attempt, the oldest first. */
  readonly attempts: readonly Attempt[];
  /** Undefined if the job is running or has ended. */
  readonly waitsFor: WaitReason | undefined;
  /** Whether the job is "cancelled" because of its `expires`. No attempt has then failed. */
  readonly expired: boolean;
}

const failures: Record<FailedStatus, [message: string, remedy: string]> = {
  dead: ["the job is dead", 'fix the cause, and run "almanac event retry"'],
  cancelled: ["the job was cancelled", ""],
  finished: [
    "the job has no stored outcome: its worker stores no results, it was skipped or purged, or its retention has ended",
    "start its worker with { results: true }, or raise the topic's retention",
  ],
  unknown: ["the job does not exist, or its retention has ended", "check its ID and its ordering key"],
};

const expiry = [
  "the job has expired before its next attempt could start",
  'raise its "expires", or add workers',
] as const;

/** A job has ended without a result. The reason is "job_failed". */
export class JobError extends AlmanacError {
  override name = "JobError";
  /** The string of the task handle whose `result` has thrown this error. */
  declare job?: string;
  /**
   * True if the job is "cancelled" because it has expired. It is otherwise absent, because a replay
   * must produce the JSON that older releases have stored for this error.
   */
  declare readonly expired?: true;

  constructor(
    readonly status: FailedStatus,
    /** The last error of a dead job; otherwise empty. */
    readonly error: string,
    expired = false,
  ) {
    const [message, remedy] = expired ? expiry : (failures[status] ?? ["the job has ended", ""]);
    super("job_failed", error ? `${message}: ${error}` : message, { remedy });
    if (expired) this.expired = true;
  }
}
shareAcrossCopies(JobError, "JobError");

export function decodeState<Result>(record: api.JobRecord | undefined): JobState<Result> {
  if (!record) throw new AlmanacError("internal", "the response lacks the job");
  return {
    status: enumName(api.JobStatus, record.status),
    cancelling: record.cancelling,
    progress: decodeStored(record.progress),
    result: decodeStored(record.result),
    error: record.error,
    failures: record.failures,
    next: optionalDate(record.nextMs),
    attempts: record.attempts.map(decodeAttempt),
    waitsFor: decodeWaitReason(record.waitsFor),
    expired: record.expired,
  };
}

function decodeAttempt({ startedMs, endedMs, worker, outcome, error }: api.JobAttempt): Attempt {
  return {
    started: optionalDate(startedMs),
    ended: optionalDate(endedMs),
    worker,
    outcome: enumName(api.AttemptOutcome, outcome),
    error,
  };
}

/** A newer node may report a reason that this client does not know. */
function decodeWaitReason(reason: api.WaitReason): WaitReason | undefined {
  const name = enumName<WaitReason | "unspecified">(api.WaitReason, reason);
  return name === "unspecified" ? undefined : name;
}

function optionalDate(ms: bigint): Date | undefined {
  return ms === 0n ? undefined : toDate(ms);
}

/** Tells how a job has ended. A result is empty if undefined, and absent if its worker stores none. */
export function endStatus({ status, result }: api.JobRecord): "succeeded" | FailedStatus {
  return status === api.JobStatus.SUCCEEDED && result === undefined ? "finished" : enumName(api.JobStatus, status);
}

/** Returns the result of a job that has ended, or throws its JobError. */
export function decodeResult<Result>(record: api.JobRecord): Result {
  const status = endStatus(record);
  if (status === "succeeded") return decodeStored(record.result);
  throw new JobError(status, record.error, record.expired);
}

/** Throws if a workflow's function is sending a signal outside a step. */
export function checkSignal(name: string): void {
  checkEffect(`sends the signal "${name}"`, "handle.sendSignal");
}

export function encodeSignal(
  topic: string,
  event: EventRef,
  name: string,
  value: unknown,
): MessageInitShape<typeof api.RecordsSignalRequestSchema> {
  checkSignal(name);
  return { topic, event: encodeRef(event), name: checkName(name), value: encodeStored(`signal "${name}"`, value) };
}

/** It throws if the signal is late. */
export function decodeSignalOutcome(outcome: api.RecordOutcome): SignalOutcome {
  if (outcome === api.RecordOutcome.LATE) {
    const remedy = "handle this error as a signal that has come too late, or use signalOrStart";
    throw invalid("the signal was not stored, because its job has ended", remedy);
  }
  return outcome === api.RecordOutcome.DONE ? "sent" : enumName(api.RecordOutcome, outcome);
}
