import { create } from "@bufbuild/protobuf";
import { onAbort } from "../core/abort.js";
import { startTimer, stopTimer } from "../core/clock.js";
import { AlmanacError, invalid } from "../core/errors.js";
import { checkOptions } from "../core/options.js";
import { checkText, decodeText, encodeKey, type Key, millis, noBytes, type Optional } from "../core/values.js";
import { Compare_Target, CompareSchema } from "../gen/almanac/v1/compare_pb.js";
import type { WatchRequest } from "../gen/almanac/v1/kv_pb.js";
import { type KeyValue, KV, type Op, type ScanRequest, type TxnResponse } from "../gen/almanac/v1/kv_pb.js";
import { type CallOptions, type Policy, policyOf } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";

/** One key, all keys with a prefix, or the keys from `start` up to but excluding `end`. */
export type Span = { readonly key: Key } | { readonly prefix: Key } | { readonly start: Key; readonly end?: Key };

export type InKeyspace = Optional<{
  /** The keyspace of the keys. The default is the client's keyspace. */
  keyspace: string;
}>;

export type ReadOptions = CallOptions &
  InKeyspace &
  Optional<{
    /** Reads the state at this revision instead of the current one. */
    revision: bigint;
  }>;

export type ScanOrder = Optional<{ reverse: boolean; keysOnly: boolean }>;

export type WatchOptions = CallOptions &
  InKeyspace &
  Optional<{
    /** The first revision to report. By default, the watch starts when you begin to iterate. */
    fromRevision: bigint;
  }>;

/** If a condition is false, the write fails with the reason "compare_failed". */
export type WriteOptions = CallOptions &
  InKeyspace &
  Optional<{
    /** The key must not exist. */
    ifAbsent: boolean;
    /** The key must have been last written at this revision. With 0n, it must not exist. */
    ifRevision: bigint;
    /** A condition on any keys, such as "orders/17 value = open". It excludes the other two. */
    onlyIf: string;
  }>;

/** A version of a key. */
export class Entry {
  readonly keyBytes: Uint8Array;
  readonly value: Uint8Array;
  /** The revision of this version; 0n for a transaction's own uncommitted write. */
  readonly revision: bigint;
  readonly createRevision: bigint;
  /** The number of writes since the key was created. */
  readonly version: number;

  /** @internal */
  constructor({ key = noBytes, value = noBytes, modRevision, createRevision, version }: Partial<KeyValue> = {}) {
    this.keyBytes = key;
    this.value = value;
    this.revision = modRevision ?? 0n;
    this.createRevision = createRevision ?? 0n;
    this.version = Number(version ?? 0);
  }

  /** The key as text. Like `text`, this throws if the bytes are not UTF-8. */
  get key(): string {
    return decodeText(this.keyBytes);
  }

  text(): string {
    return decodeText(this.value);
  }

  json<T = unknown>(): T {
    return JSON.parse(this.text());
  }
}

/** A put or a delete. A delete has only a key and a revision. */
export type Change = Entry & { readonly deleted: boolean };

/** Returns the first key of a span and its exclusive end, which is empty if there is no end. */
export function bounds(span: Span): { start: Uint8Array; end: Uint8Array } {
  if (typeof span !== "object" || !("key" in span || "prefix" in span || "start" in span)) {
    throw invalid("a span must be an object with a key, a prefix or a start", 'for all keys, use { prefix: "" }');
  }
  if (["key" in span, "prefix" in span, "start" in span || "end" in span].filter(Boolean).length > 1) {
    throw invalid("a span must have only one of a key, a prefix, and a start with an optional end");
  }
  checkOptions("a span", span);
  if ("start" in span) {
    const end = span.end === undefined ? undefined : encodeKey(span.end);
    if (end?.length === 0) throw invalid("the end of a span must not be empty", "omit it to select all later keys");
    return { start: encodeKey(span.start), end: end ?? noBytes };
  }
  if ("key" in span) return { start: encodeKey(span.key), end: successor(encodeKey(span.key)) };
  const start = encodeKey(span.prefix);
  const last = start.findLastIndex((byte) => byte < 0xff);
  return { start, end: Uint8Array.from(start.subarray(0, last + 1), (byte, i) => (i === last ? byte + 1 : byte)) };
}

export function successor(key: Uint8Array): Uint8Array {
  return Buffer.concat([key, Uint8Array.of(0)]);
}

export function conditionText(onlyIf: string): string {
  if (checkText("onlyIf", onlyIf).trim() === "") throw invalid("onlyIf must not be empty");
  return onlyIf;
}

export function isConditional({ ifAbsent, ifRevision, onlyIf }: WriteOptions): boolean {
  return Boolean(ifAbsent) || ifRevision !== undefined || onlyIf !== undefined;
}

/** Runs an operation on a key if the conditions in the options hold. */
export async function writeIf(
  connection: Connection,
  keyspace: string,
  key: Uint8Array,
  op: Op,
  options: WriteOptions,
): Promise<TxnResponse> {
  const { ifAbsent, ifRevision, onlyIf } = options;
  const compares = [ifAbsent ? 0n : undefined, ifRevision]
    .filter((number) => number !== undefined)
    .map((number) => create(CompareSchema, { key, target: Compare_Target.MOD_REVISION, number }));
  const condition = onlyIf === undefined ? "" : conditionText(onlyIf);
  // biome-ignore lint/suspicious/noThenProperty: the field has this name in the API
  const request = { keyspace, compares, condition, then: [op] };
  const response = await connection.call(KV.method.txn, request, policyOf("write", options));
  if (response.succeeded) return response;
  const remedy = "read the current state, and decide whether to write again";
  throw new AlmanacError("compare_failed", "the condition of the write is false", { remedy });
}

/** Copies the bytes of an entry, which would otherwise keep their whole frame in memory. */
function streamedEntry(kv: KeyValue | undefined): Entry {
  return new Entry(kv && { ...kv, key: kv.key.slice(), value: kv.value.slice() });
}

/** Scans a span at one revision. After a failure, it resumes behind the last key. */
export async function* scan(connection: Connection, request: ScanRequest, policy: Policy): AsyncGenerator<Entry, void> {
  for await (const { revision, kvs } of connection.stream(KV.method.scan, request, policy)) {
    if (request.revision === 0n) {
      request.revision = revision;
      request.sameKeyspace = true;
    }
    const last = kvs.at(-1)?.key;
    if (last && request.reverse) request.end = last.slice();
    else if (last) request.start = successor(last);
    for (const kv of kvs) yield streamedEntry(kv);
    if (request.end.length > 0 && Buffer.compare(request.start, request.end) >= 0) return;
  }
}

/** How often a node reports the progress of an idle watch. */
const progressInterval = 5000;

/** Watches until the caller's timeout. The client's default timeout limits only the start. */
export async function* watch(
  connection: Connection,
  request: WatchRequest,
  { signal, timeout }: CallOptions,
): AsyncGenerator<Change, void> {
  if (timeout === undefined) return yield* changesOf(connection, request, { signal });
  const abort = new AbortController();
  const timedOut = new AlmanacError("deadline_exceeded", `the watch has reached its timeout of ${millis(timeout)} ms`);
  const timer = startTimer(millis(timeout), () => abort.abort(timedOut)).unref();
  const removeListener = onAbort(signal, () => abort.abort(signal?.reason));
  try {
    yield* changesOf(connection, request, { signal: abort.signal, timeout });
  } catch (error) {
    throw abort.signal.reason === timedOut ? timedOut : error;
  } finally {
    stopTimer(timer);
    removeListener();
  }
}

/** Yields each change once. After a failure, it resumes at the start of a revision. */
async function* changesOf(
  connection: Connection,
  request: WatchRequest,
  options: CallOptions,
): AsyncGenerator<Change, void> {
  const policy = { ...options, kind: "read", endless: true, wait: progressInterval } as const;
  let last = { revision: 0n, key: noBytes };
  for await (const { revision, changes, startedAt } of connection.stream(KV.method.watch, request, policy)) {
    request.startedAt ||= startedAt;
    for (const { kv, deleted } of changes) {
      const change = Object.assign(streamedEntry(kv), { deleted });
      if (change.revision === last.revision && Buffer.compare(change.keyBytes, last.key) <= 0) continue;
      last = { revision: change.revision, key: change.keyBytes.slice() };
      yield change;
    }
    if (revision >= request.fromRevision) request.fromRevision = revision + 1n;
  }
}
