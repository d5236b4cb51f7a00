import { AlmanacError } from "../core/errors.js";
import { decodeStored, encodeStored } from "../core/stored.js";
import type { FailedStatus } from "../events/records.js";
import type { JobStep } from "../gen/almanac/v1/records_pb.js";

// The format of histories, which all clients share. clients/workflow-history.md specifies it,
// and the algorithm that this folder implements. Times are the cluster's, in milliseconds.

const version = 1;
/** Stops the workers that do not know restarts, which would use the job's first arguments. */
const restartVersion = 2;
/** Means what version 1 means. The typed clients write it for values that 0.5.0 would decode differently. */
const decodingVersion = 3;
/** A record has room for one more entry, which is reserved for `forget`. */
export const maxEntries = 999;

/** JSON omits a field that is undefined. */
type Fields<T> = { [Name in keyof T]?: T[Name] | undefined };

export type Entry = Fields<{
  version: number;
  /** Accompanies `began`. It tells the typed clients which values no worker of 0.5.0 has decoded. */
  strict: true;
  /** The calls that the function has made since the previous entry. */
  began: Began[];
  /** What the function sees next, in order. */
  outcomes: Outcome[];
  /** For each open step that has failed, the failures that the job's own count lacks. */
  retrying: Record<string, number>;
  /** For each step that has snoozed, its earliest next start. Later entries override earlier ones. */
  notBefore: Record<string, number>;
  published: Published;
  collected: { call: string; results?: ChildResult[] };
  /** The calls whose failures in earlier entries a replay skips. */
  forget: string[];
  /** The function has ended, or has made an invalid call, after its job was suspended. */
  ended: true;
  /** Begins the history of a later run. `args` is what an enqueue would have as its payload. */
  restart: { run: number; args: unknown };
}>;

export type Began = { call: string; at: number } & Fields<{ until: number; names: string[] }>;

export type Outcome = { end: number } & Fields<{
  /** Only a cancel has none. */
  call: string;
  start: number;
  attempts: number;
  value: unknown;
  error: { type?: string; message?: string };
  /** The index of a signal in the record. */
  signal: number;
  name: string;
  cancel: true;
}>;

export type Published = { call: string; queue: string; idPrefix: string } & Fields<{
  hashes: string[];
  keys: string[];
}>;

export type ChildResult = { status: "succeeded" | "too_large" | FailedStatus } & Fields<{
  /** It is omitted if 0. */
  index: number;
  value: unknown;
  error: string;
  /** Accompanies the status "cancelled". */
  expired: true;
}>;

export function entryName(index: number): string {
  return `#${index}`;
}

/** Returns the name that a call has passed to `changed`, or undefined for other calls. */
export function guardName(call: string): string | undefined {
  return call.startsWith("changed ") ? call.slice("changed ".length, call.lastIndexOf(" ")) : undefined;
}

/** Returns the calls of an entry that a replay must make. A deploy may remove a `changed` guard. */
export function requiredCalls({ began = [] }: Entry): string[] {
  return began.map(({ call }) => call).filter((call) => guardName(call) === undefined);
}

export function encodeRestart(run: number, payload: Uint8Array): Uint8Array {
  const entry: Entry = { version: restartVersion, restart: { run, args: decodeStored(payload) } };
  return encodeStored("the state that is passed to restart", entry);
}

export function encodeEntry(entry: Entry): Uint8Array {
  const stated: Record<string, unknown> = { version };
  for (const name of Object.keys(entry) as (keyof Entry)[]) {
    if (!isEmpty(entry[name])) stated[name] = entry[name];
  }
  return Buffer.from(JSON.stringify(stated));
}

function isEmpty(field: unknown): boolean {
  if (Array.isArray(field)) return field.length === 0;
  return field instanceof Object && Object.keys(field).length === 0;
}

/** Ignores other steps, such as those of a middleware. It fails with "unimplemented" for another version. */
export function decodeHistory(steps: readonly JobStep[]): Entry[] {
  const entries: Entry[] = [];
  for (const { name, value } of steps) {
    if (name !== entryName(entries.length)) continue;
    const entry = decodeStored<Entry | undefined>(value);
    const supported = entry?.restart ? [restartVersion] : [version, decodingVersion];
    if (!entry?.version || !supported.includes(entry.version)) {
      const expected = supported.join(" or ");
      const message = `the workflow's history has version ${entry?.version}, but this client expects ${expected}`;
      throw new AlmanacError("unimplemented", message, { remedy: "upgrade the package @almanacdb/client" });
    }
    entries.push(entry);
  }
  return entries;
}
