import { inspect } from "node:util";
import { invalid } from "./errors.js";

// Plain JavaScript has no compiler that would reject a misspelled or misplaced option.

const call = "signal timeout";
const event = "delay at key headers replace unique onlyIf keyspace";
const write = `ifAbsent ifRevision onlyIf keyspace ${call}`;
const limits = "maxInFlight rateEvents keyInFlight";
const group = `ordered ackDeadline maxAttempts maxDeliveries backoff maxBackoff ${limits} start deadRetention`;
const contents = "id key keyBytes due payload";
const standing = "state groups attempt unanswered task workflow failures error";
const retries = "attempts backoff maxBackoff";

const optionNames = {
  Almanac: "endpoints keyspace timeout token user password tls insecure",
  get: `revision keyspace ${call}`,
  put: write,
  delete: write,
  scan: `reverse keysOnly revision keyspace ${call}`,
  watch: `fromRevision keyspace ${call}`,
  "a span": "key prefix start end",
  transaction: `keyspace ${call}`,
  createTopic: `partitions retention dedupWindow ${call}`,
  createGroup: `${group} ${call}`,
  publish: `id ${event} ${call}`,
  publishMany: `${event} ${call}`,
  "an event of publishMany": `payload id ${event}`,
  "a reference to an event": "id key",
  // It may be a copy of a publish's result, of a job or of a listed event.
  "the handle of an event": `partition handle outcome ${contents} ${standing}`,
  reschedule: `delay at payload ${call}`,
  listEvents: `state from to idPrefix key headers ${call}`,
  putSchedule: `cron timeZone every catchUp overlap payload headers ${call}`,
  work: "concurrency timeout name onError results",
  receive: "timeout",
  step: "attempts cancellable timeout",
  result: call,
  getJob: call,
  sendSignal: call,
  signalOrStart: call,
  stop: "timeout",
  call: `idempotent ${call}`,
  cancel: `force ${call}`,
  getEvent: call,
  revision: call,
  stream: call,
  "a call on schedules": call,
  "tx.get": "keyspace",
  "tx.put": "keyspace",
  "tx.delete": "keyspace",
  "tx.scan": "reverse keysOnly keyspace",
  "tx.publish": `id ${event}`,
  "tx.cancel": "ifPending ifUnfinished",
  "tx.reschedule": "delay at payload",
  queue: `${retries} ${limits} ordered ackDeadline retention deadRetention dedupWindow partitions`,
  task: `${retries} timeout expires parse cron timeZone every catchUp overlap`,
  using: `id ${event} attempts expires tx database`,
  serve: "concurrency timeout name onError middleware",
  sync: "prune",
  stats: call,
  setLimits: limits,
  "a call on jobs": `state task key ${call}`,
  "jobs.cancel": `state task key force ${call}`,
  Retry: "cause",
  "a cancel in a transaction": "tx database",
  "a signal in a transaction": "tx database",
  startDevNode: "at binary",
};
const known = new Map(Object.entries(optionNames).map(([place, names]) => [place, names.split(" ")]));

/** The names that other libraries use. */
const synonyms = new Map(
  Object.entries({
    jobId: "id",
    orderingKey: "key",
    runAt: "at",
    startAfter: "at",
    attempts: "maxAttempts",
    ifNotExists: "ifAbsent",
  }),
);

/** Rejects an option that would have no effect in its place, and a value in place of the options. */
export function checkOptions(place: keyof typeof optionNames, options: unknown): void {
  if (options === undefined || options === null) return;
  const names = known.get(place) ?? [];
  if (!isRecord(options)) {
    const problem = `the options of ${place} must be an object, but are ${inspect(options, { depth: -1 })}`;
    throw invalid(`${problem}; write { name: value } with some of: ${names.join(", ")}`);
  }
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || names.includes(name)) continue;
    throw invalid(`${place} has no option "${name}"; ${advice(name, names)}`);
  }
}

/** Rejects the options that a similar call would take, such as `cancellable` for a sleep. */
export function checkNoOptions(call: string, options: unknown): void {
  if (options === undefined) return;
  throw invalid(`${call} takes no options, but got ${inspect(options, { depth: 0 })}`);
}

/** A Date, a Temporal value, a promise or an AbortSignal has no properties that would give it away. */
function isRecord(options: unknown): options is object {
  const tag = Object.prototype.toString.call(options);
  return tag === "[object Object]" || tag === "[object Module]";
}

function advice(name: string, names: string[]): string {
  const meant = synonyms.get(name) ?? name;
  const match = names.find((other) => other.toLowerCase() === meant.toLowerCase());
  if (match) return `use "${match}"`;
  const belongsToGroup = names.includes("results") && group.split(" ").includes(meant);
  return belongsToGroup ? `pass "${meant}" to createGroup` : `it takes ${names.join(", ")}`;
}
