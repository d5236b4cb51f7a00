import { invalid } from "./errors.js";
import { warnOnce } from "./warnings.js";

// Plain JavaScript has no compiler that would reject a misspelled or misplaced option.

const call = "signal timeout";
const event = "delay at key headers replace unique onlyIf keyspace";
const write = `ifAbsent ifRevision onlyIf keyspace ${call}`;
const limits = "maxInFlight rateEvents keyInFlight";
const group = `ordered ackDeadline maxAttempts maxDeliveries backoff maxBackoff ${limits} start deadRetention`;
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
  createTopic: `partitions retention dedupWindow update ${call}`,
  createGroup: `${group} update ${call}`,
  publish: `id ${event} ${call}`,
  publishMany: `${event} ${call}`,
  "an event of publishMany": `payload id ${event}`,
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
  task: `${retries} timeout parse cron timeZone every catchUp overlap`,
  using: `id ${event} tx database`,
  serve: "concurrency timeout name onError middleware",
  sync: "prune",
  "a call on jobs": `state task ${call}`,
  "a cancel in a transaction": "tx database",
  "a signal in a transaction": "tx database",
  startDevNode: "at binary",
};
const known = new Map(Object.entries(optionNames).map(([place, names]) => [place, names.split(" ")]));

/** The names that other job queues use. */
const synonyms = new Map(Object.entries({ jobId: "id", runAt: "at", startAfter: "at", attempts: "maxAttempts" }));

/** Warns about each option that has no effect in its place. */
export function checkOptions(place: keyof typeof optionNames, options: unknown): void {
  if (options === undefined || options === null) return;
  const names = known.get(place) ?? [];
  if (typeof options !== "object" || "getTime" in options) {
    warnOnce(`${place} ignores options that are not an object with some of: ${names.join(", ")}`);
    return;
  }
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || names.includes(name)) continue;
    warnOnce(`${place} ignores the option "${name}"; ${advice(synonyms.get(name) ?? name, names)}`);
  }
}

/** Like checkOptions, but it throws. It is for calls that no release has accepted with mistakes. */
export function rejectUnknown(place: keyof typeof optionNames, options: unknown): void {
  const names = known.get(place) ?? [];
  if (typeof options !== "object" || options === null || "getTime" in options) {
    throw invalid(`the options of ${place} must be an object with some of: ${names.join(", ")}`);
  }
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || names.includes(name)) continue;
    throw invalid(`${place} has no option "${name}"; it takes ${names.join(", ")}`);
  }
}

function advice(name: string, names: string[]): string {
  if (names.includes(name)) return `use "${name}"`;
  if (group.split(" ").includes(name)) return `pass "${name}" to createGroup`;
  return `it takes ${names.join(", ")}`;
}
