import { create, equals } from "@bufbuild/protobuf";
import { hasReason } from "../core/errors.js";
import { warnOnce } from "../core/warnings.js";
import { taskHeader } from "../events/events.js";
import { encodeInstructions } from "../events/instructions.js";
import { encodeDefinition, type ScheduleDefinition } from "../events/schedules.js";
import { backoffRange, groupRequest, topicRequest, updateGroup, updateTopic } from "../events/topics.js";
import { Events, type Topic } from "../gen/almanac/v1/events_pb.js";
import { Groups } from "../gen/almanac/v1/groups_pb.js";
import type { GroupPolicy } from "../gen/almanac/v1/policy_pb.js";
import { ScheduleDefinitionSchema } from "../gen/almanac/v1/schedules_pb.js";
import type { Backend } from "./backend.js";
import { cronHeader, group, schedulePrefix } from "./format.js";
import { type Definition, defaults, isScheduled, type QueueOptions } from "./settings.js";

// Every change follows a read, so that a program needs no permission to manage if nothing differs.

/** What a program has stated about a queue. */
interface Declaration {
  readonly client: Backend;
  readonly name: string;
  readonly options: QueueOptions;
  readonly tasks: ReadonlyMap<string, Definition>;
}

/** Leaves room for deliveries that end without counting as a failure. */
const extraDeliveries = 15;

/** The most that a group allows. */
const deliveryLimit = 1_000_000;

/** The retention of dead jobs, 30 days, that the clients up to 0.5.0 gave to a new queue. */
const oldDeadRetentionMs = 2_592_000_000n;

/** Creates what is missing, and alters nothing. */
export async function createQueue(queue: Declaration): Promise<void> {
  await ensureTopic(queue);
  try {
    await ensureGroup(queue);
  } catch (error) {
    if (!hasReason(error, "permission_denied")) throw error; // A producer can leave this to the workers.
  }
}

export async function syncSettings(queue: Declaration, signal?: AbortSignal): Promise<void> {
  const topic = await ensureTopic(queue, signal);
  await updateTopic(queue.client.connection, topic, { ...queue.options, signal });
  const keepsEverything = topic.retentionMs === 0n && topic.retentionBytes === 0n;
  if (keepsEverything && queue.options.retention === undefined) {
    const remedy = 'give the queue an option such as { retention: "7d" }, or { retention: 0 } if you intend that';
    warnOnce(`queue "${queue.name}" keeps its finished jobs forever; ${remedy}`);
  }
  await syncGroup(queue, signal);
}

async function syncGroup(queue: Declaration, signal?: AbortSignal): Promise<void> {
  const { client, name: topic, options } = queue;
  const existing = await ensureGroup(queue, signal);
  const attempts = mostAttempts(queue);
  const hasOldDeadRetention = existing.deadRetentionMs === oldDeadRetentionMs;
  await updateGroup(client.connection, topic, group, existing, {
    ...options,
    // The limits only rise, because other programs may have tasks with more attempts.
    maxAttempts: Math.max(existing.maxAttempts ?? 0, attempts),
    maxDeliveries: Math.max(existing.maxDeliveries ?? 0, deliveriesFor(attempts)),
    deadRetention: options.deadRetention ?? (hasOldDeadRetention ? 0 : undefined),
    signal,
  });
}

async function ensureTopic({ client, name, options }: Declaration, signal?: AbortSignal): Promise<Topic> {
  try {
    return (await client.connection.call(Events.method.describeTopic, { name }, { kind: "read", signal }))
      .topic as Topic;
  } catch (error) {
    if (!hasReason(error, "not_found")) throw error;
  }
  const request = topicRequest(name, { ...options, retention: options.retention ?? defaults.retention });
  const response = await client.connection.call(Events.method.createTopic, request, { kind: "idempotent", signal });
  return response.topic as Topic;
}

async function ensureGroup(queue: Declaration, signal?: AbortSignal): Promise<GroupPolicy> {
  const { client, name, options } = queue;
  // The group also counts deliveries that never started, so a low limit is left to the workers.
  const maxAttempts = Math.max(mostAttempts(queue), defaults.attempts);
  const request = groupRequest(name, group, {
    ...options,
    ...backoffRange(options, defaults),
    maxAttempts,
    maxDeliveries: deliveriesFor(maxAttempts),
  });
  const response = await client.connection.call(Groups.method.create, request, { kind: "idempotent", signal });
  return response.group?.policy as GroupPolicy;
}

function deliveriesFor(attempts: number): number {
  return Math.min(attempts + extraDeliveries, deliveryLimit);
}

function mostAttempts({ options, tasks }: Declaration): number {
  const stated = [...tasks.values()].map((task) => task.options.attempts ?? 0);
  return Math.max(options.attempts ?? defaults.attempts, ...stated);
}

export async function syncRules(
  { client, name: topic, tasks }: Declaration,
  prune: boolean,
  signal?: AbortSignal,
): Promise<void> {
  const existing = new Map<string, ScheduleDefinition>();
  for await (const { name } of client.listSchedules(topic, { signal })) {
    if (!name.startsWith(schedulePrefix)) continue;
    const schedule = await client.getSchedule(topic, name, { signal }).catch(ignoreMissing);
    if (schedule) existing.set(name, schedule.definition);
  }
  for (const { name: task, header, options } of tasks.values()) {
    if (!isScheduled(options)) continue;
    const name = schedulePrefix + task;
    const { cron, timeZone, every, catchUp, overlap, expires } = options;
    const headers = { [taskHeader]: header, [cronHeader]: "1", ...encodeInstructions({ expires }) };
    const rule = { cron, timeZone, every, catchUp, overlap, headers };
    if (!sameRule(rule, existing.get(name) ?? {})) await client.putSchedule(topic, name, { ...rule, signal });
    existing.delete(name);
  }
  for (const [name, { headers }] of existing) {
    if (!headers?.[cronHeader]) continue;
    if (prune) await client.deleteSchedule(topic, name, { signal }).catch(ignoreMissing);
    else
      warnOnce(`no task states the rule "${name}" of queue "${topic}"; if it is obsolete, call sync({ prune: true })`);
  }
}

function sameRule(a: ScheduleDefinition, b: ScheduleDefinition): boolean {
  const encode = (rule: ScheduleDefinition) => create(ScheduleDefinitionSchema, encodeDefinition(normalize(rule)));
  return equals(ScheduleDefinitionSchema, encode(a), encode(b));
}

/** Removes the differences in spelling that the cluster does not store. */
function normalize(rule: ScheduleDefinition): ScheduleDefinition {
  const fields = (rule.cron ?? "").trim().split(/\s+/);
  const anyYear = fields.length === 7 && fields[6] === "*";
  if (anyYear) fields.pop();
  const headers = Object.fromEntries(Object.entries(rule.headers ?? {}).sort(([a], [b]) => (a < b ? -1 : 1)));
  return { ...rule, headers, cron: fields.join(" "), timeZone: (rule.timeZone || "UTC").toLowerCase() };
}

/** Another program may prune a rule at the same time. */
function ignoreMissing(error: unknown): undefined {
  if (!hasReason(error, "not_found")) throw error;
}
