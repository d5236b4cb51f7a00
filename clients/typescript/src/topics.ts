import type { MessageInitShape } from "@bufbuild/protobuf";
import { invalid } from "./errors.js";
import { type CreateTopicRequestSchema, StartRule } from "./gen/almanac/v1/events_pb.js";
import type { GroupsCreateRequestSchema } from "./gen/almanac/v1/groups_pb.js";
import { GroupMode } from "./gen/almanac/v1/policy_pb.js";
import { type Duration, durationField, type Optional, timeField } from "./values.js";

export type TopicOptions = Optional<{
  /** The default is 8. The number cannot change later. */
  partitions: number;
  /** How long events are kept after their due time. The default is forever. */
  retention: Duration;
  /** How long the topic remembers a message ID. The default is 7 days. */
  dedupWindow: Duration;
}>;

export type GroupOptions = Optional<{
  /** Runs the events of each ordering key one at a time, in order. */
  ordered: boolean;
  /** How long a job waits for a worker that has crashed. The default is 30 s. */
  ackDeadline: Duration;
  /** The number of failures after which a job becomes a dead letter. The default is 5. */
  maxAttempts: number;
  /** The number of deliveries after which a job becomes a dead letter. The default is 20. */
  maxDeliveries: number;
  /**
   * The delay after the first failure, which doubles up to `maxBackoff`. The defaults are 1 s and 5
   * m.
   */
  backoff: Duration;
  maxBackoff: Duration;
  /** The number of jobs that all workers together may hold. By default, there is no limit. */
  maxInFlight: number;
  /** The number of jobs per second that all workers together are sent; `30 / 60` is 30 a minute. */
  rateEvents: number;
  /** The number of jobs with the same ordering key that may run at a time. */
  keyInFlight: number;
  /** The group's first event. The default is "earliest". */
  start: "earliest" | "latest" | Date;
}>;

export function encodeTopic(name: string, options: TopicOptions): MessageInitShape<typeof CreateTopicRequestSchema> {
  const { partitions = 0, retention, dedupWindow } = options;
  const windows = { retentionMs: durationField(retention) ?? 0n, dedupWindowMs: durationField(dedupWindow) };
  return { name, partitions, ifNotExists: true, ...windows };
}

export function encodeGroup(
  topic: string,
  group: string,
  { start = "earliest", ...options }: GroupOptions,
): MessageInitShape<typeof GroupsCreateRequestSchema> {
  const rule = typeof start === "string" && { earliest: StartRule.EARLIEST, latest: StartRule.LATEST }[start];
  if (rule === undefined) throw invalid(`the start "${start}" is unknown`, 'use "earliest", "latest" or a Date');
  return {
    topic,
    group,
    ifNotExists: true,
    start: rule ? { rule } : { atMs: timeField(start as Date) },
    policy: {
      mode: options.ordered ? GroupMode.ORDERED : GroupMode.SHARED,
      ackDeadlineMs: durationField(options.ackDeadline),
      maxAttempts: options.maxAttempts,
      maxDeliveries: options.maxDeliveries,
      backoffMs: durationField(options.backoff),
      backoffMaxMs: durationField(options.maxBackoff),
      maxInFlight: countField("maxInFlight", options.maxInFlight),
      rateEvents: options.rateEvents,
      keyInFlight: countField("keyInFlight", options.keyInFlight),
    },
  };
}

function countField(name: string, count: number | undefined): number | undefined {
  if (count === undefined || count === count >>> 0) return count;
  throw invalid(`${name} is ${count}`, "use a whole number such as 20, or 0 for no limit");
}
