import { create } from "@bufbuild/protobuf";
import { hasReason } from "../core/errors.js";
import type { Limits } from "../events/topics.js";
import { Groups } from "../gen/almanac/v1/groups_pb.js";
import { Jobs, JobsStatsResponseSchema } from "../gen/almanac/v1/jobs_pb.js";
import { type CallOptions, policyOf } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";
import { group } from "./format.js";

/** The limits of a queue, over all its workers. An omitted limit stays, and 0 removes one. */
export type QueueLimits = Limits;

/** The numbers of a queue's jobs, and its limits. A limit of 0 is off. */
export interface QueueStats {
  /** The jobs that are not due yet. */
  readonly pending: number;
  /** The jobs that wait only for a worker, a limit, a pause or their key. */
  readonly ready: number;
  readonly running: number;
  /** The jobs that are in backoff or snoozed, including workflows that wait. */
  readonly delayed: number;
  readonly dead: number;
  /** For how many milliseconds the oldest ready job has been ready; 0 if there is none. */
  readonly oldestReady: number;
  readonly paused: boolean;
  readonly maxInFlight: number;
  readonly rateEvents: number;
  readonly keyInFlight: number;
}

const statsRequirement = { feature: "queue.stats", level: 10 };

export async function readStats(connection: Connection, topic: string, options: CallOptions): Promise<QueueStats> {
  const call = policyOf("read", options);
  await connection.requireLevel(statsRequirement, call);
  const stats = await connection.call(Jobs.method.stats, { topic, group }, call).catch((error) => {
    if (!hasReason(error, "not_found")) throw error;
    return create(JobsStatsResponseSchema);
  });
  const { paused = false, maxInFlight = 0, rateEvents = 0, keyInFlight = 0 } = stats.policy ?? {};
  return {
    pending: Number(stats.pending),
    ready: Number(stats.ready),
    running: Number(stats.running),
    delayed: Number(stats.delayed),
    dead: Number(stats.dead),
    oldestReady: Number(stats.oldestReadyMs),
    paused,
    maxInFlight,
    rateEvents,
    keyInFlight,
  };
}

/** Changes only the stated parts of the policy of a queue's group. */
export async function alterPolicy(
  connection: Connection,
  topic: string,
  policy: Limits | { paused: boolean },
): Promise<void> {
  await connection.call(Groups.method.alter, { topic, group, policy }, { kind: "idempotent" });
}
