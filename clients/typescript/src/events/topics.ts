import type { MessageInitShape } from "@bufbuild/protobuf";
import { invalid } from "../core/errors.js";
import {
  type Duration,
  durationField,
  millis,
  type Optional,
  retentionField,
  type Time,
  timeField,
} from "../core/values.js";
import { type CreateTopicRequestSchema, Events, StartRule, type Topic } from "../gen/almanac/v1/events_pb.js";
import { type GroupStartSchema, Groups, type GroupsCreateRequestSchema } from "../gen/almanac/v1/groups_pb.js";
import { GroupMode, type GroupPolicy, type GroupPolicySchema } from "../gen/almanac/v1/policy_pb.js";
import { type CallOptions, policyOf } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";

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
  /** How long dead letters are kept. The default is until they are purged. */
  deadRetention: Duration;
  /** The first event of a new group. The default is "earliest". An existing group keeps its position. */
  start: "earliest" | "latest" | Time;
}>;

export type Limits = Pick<GroupOptions, "maxInFlight" | "rateEvents" | "keyInFlight">;

type Backoff = Record<"backoff" | "maxBackoff", Duration>;

const defaultBackoff: Backoff = { backoff: "1s", maxBackoff: "5m" };

export async function createTopic(
  connection: Connection,
  name: string,
  options: TopicOptions & CallOptions,
): Promise<void> {
  const call = policyOf("idempotent", options);
  const { topic, created } = await connection.call(Events.method.createTopic, topicRequest(name, options), call);
  if (!created && topic) await updateTopic(connection, topic, options);
}

export function topicRequest(name: string, options: TopicOptions): MessageInitShape<typeof CreateTopicRequestSchema> {
  const { retentionMs = 0n, dedupWindowMs } = topicSettings(options);
  return { name, partitions: options.partitions ?? 0, ifNotExists: true, retentionMs, dedupWindowMs };
}

/** Applies the stated settings that differ. If none does, it needs no permission to manage. */
export async function updateTopic(
  connection: Connection,
  topic: Topic,
  options: TopicOptions & CallOptions,
): Promise<void> {
  const { name, partitions } = topic;
  if (options.partitions && options.partitions !== partitions) {
    throw invalid(
      `topic "${name}" exists with partitions ${partitions} instead of ${options.partitions}, which cannot change`,
      "state the existing value, or use another name",
    );
  }
  const settings = topicSettings(options);
  if (!differs(settings, topic)) return;
  await connection.call(Events.method.alterTopic, { name, ...settings }, policyOf("idempotent", options));
}

function topicSettings(options: TopicOptions) {
  return { retentionMs: retentionField(options.retention), dedupWindowMs: retentionField(options.dedupWindow) };
}

export async function createGroup(
  connection: Connection,
  topic: string,
  group: string,
  options: GroupOptions & CallOptions,
): Promise<void> {
  const call = policyOf("idempotent", options);
  const response = await connection.call(Groups.method.create, groupRequest(topic, group, options), call);
  const existing = response.group?.policy;
  if (response.created || !existing) return;
  await updateGroup(connection, topic, group, existing, options);
}

export function groupRequest(
  topic: string,
  group: string,
  options: GroupOptions,
): MessageInitShape<typeof GroupsCreateRequestSchema> {
  const { ordered, start = "earliest" } = options;
  const policy = { mode: ordered ? GroupMode.ORDERED : GroupMode.SHARED, ...groupSettings(options, defaultBackoff) };
  return { topic, group, ifNotExists: true, start: encodeStart(start), policy };
}

/** Sends all settings in one request if any differs, because some are only valid together. */
export async function updateGroup(
  connection: Connection,
  topic: string,
  group: string,
  existing: GroupPolicy,
  options: GroupOptions & CallOptions,
): Promise<void> {
  const current = { backoff: Number(existing.backoffMs), maxBackoff: Number(existing.backoffMaxMs) };
  const policy: MessageInitShape<typeof GroupPolicySchema> = groupSettings(options, current);
  if (options.ordered !== undefined) policy.mode = options.ordered ? GroupMode.ORDERED : GroupMode.SHARED;
  const contradictsOrder = options.ordered && (existing.keyInFlight ?? 0) > 1;
  if (contradictsOrder) policy.keyInFlight ??= 0;
  if (!differs(policy, existing)) return;
  await connection.call(Groups.method.alter, { topic, group, policy }, policyOf("idempotent", options));
}

/** Completes a stated backoff from a fallback, which yields where the two contradict each other. */
export function backoffRange(stated: Optional<Backoff>, fallback: Backoff): Record<keyof Backoff, number> {
  const backoff = millis(stated.backoff ?? fallback.backoff);
  const maxBackoff = millis(stated.maxBackoff ?? Math.max(millis(fallback.maxBackoff), backoff));
  return { backoff: stated.backoff === undefined ? Math.min(backoff, maxBackoff) : backoff, maxBackoff };
}

function groupSettings(options: GroupOptions, fallback: Backoff) {
  const { backoff, maxBackoff } = backoffRange(options, fallback);
  return {
    ackDeadlineMs: durationField(options.ackDeadline),
    maxAttempts: options.maxAttempts,
    maxDeliveries: options.maxDeliveries,
    backoffMs: durationField(backoff),
    backoffMaxMs: durationField(maxBackoff),
    ...encodeLimits(options),
    deadRetentionMs: retentionField(options.deadRetention),
  };
}

export function encodeLimits({ maxInFlight, rateEvents, keyInFlight }: Limits): Limits {
  return {
    maxInFlight: countField("maxInFlight", maxInFlight),
    rateEvents: rateField(rateEvents),
    keyInFlight: countField("keyInFlight", keyInFlight),
  };
}

function encodeStart(start: "earliest" | "latest" | Time): MessageInitShape<typeof GroupStartSchema> {
  if (typeof start !== "string") return { atMs: timeField(start) };
  const rule = { earliest: StartRule.EARLIEST, latest: StartRule.LATEST }[start];
  if (rule === undefined) throw invalid(`the start "${start}" is unknown`, 'use "earliest", "latest" or a Date');
  return { rule };
}

/** Reports whether the existing object has another value for any stated field. */
function differs(stated: Record<string, unknown>, existing: Record<string, unknown>): boolean {
  return Object.entries(stated).some(
    ([field, wanted]) => wanted !== undefined && Number(wanted) !== Number(existing[field] ?? 0),
  );
}

function rateField(rate: number | undefined): number | undefined {
  if (rate === undefined || (Number.isFinite(rate) && rate >= 0)) return rate;
  throw invalid(`rateEvents is ${rate}`, "use a number of jobs per second, or 0 for no limit");
}

function countField(name: string, count: number | undefined): number | undefined {
  if (count === undefined || count === count >>> 0) return count;
  throw invalid(`${name} is ${count}`, "use a whole number such as 20, or 0 for no limit");
}
