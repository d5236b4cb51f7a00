import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { sleep } from "../core/abort.js";
import { now } from "../core/clock.js";
import { AlmanacError, hasReason, invalid } from "../core/errors.js";
import { checkOptions } from "../core/options.js";
import { encodeKey, encodeValue, enumName, type Key, millis, type Optional, type Value } from "../core/values.js";
import type { PublishOutcome, RescheduleOptions } from "../events/events.js";
import { type EventOptions, type EventRef, encodeCancelRef, encodeEvent, encodeReschedule } from "../events/events.js";
import { requirementOf } from "../events/instructions.js";
import { encodeSignal } from "../events/records.js";
import { PublishOutcome as Outcomes } from "../gen/almanac/v1/events_pb.js";
import { KV, type ScanRequest, ScanRequestSchema, type TxnItemSchema } from "../gen/almanac/v1/kv_pb.js";
import type { TxnStepSchema } from "../gen/almanac/v1/records_pb.js";
import type { RequestId } from "../gen/almanac/v1/request_pb.js";
import { Transactions } from "../gen/almanac/v1/transactions_pb.js";
import {
  bounds,
  Entry,
  type InKeyspace,
  isConditional,
  type ScanOrder,
  type Span,
  scan,
  successor,
} from "../keys/keys.js";
import type { CallOptions, Policy } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";
import type { Requirement } from "../transport/level.js";
import { backoff } from "../transport/retry.js";

/** A publish in a transaction. */
export interface PendingPublish {
  /** Set by the commit. It stays undefined if the cluster cannot tell, as may be after a retry. */
  readonly outcome: PublishOutcome | undefined;
}

/** Reads from one snapshot, sees its own writes, and buffers all changes until the commit. */
export interface Transaction {
  get(key: Key, options?: InKeyspace): Promise<Entry | undefined>;
  scan(span: Span, options?: InKeyspace & ScanOrder): AsyncGenerator<Entry, void>;
  put(key: Key, value: Value, options?: InKeyspace): void;
  delete(key: Key, options?: InKeyspace): void;
  publish(topic: string, payload: Value, options?: EventOptions): PendingPublish;
  /**
   * By default, the commit fails with "item_refused" if the event is not pending. With
   * `ifUnfinished`, it never fails, and also stops a job that is queued, snoozed or in backoff. With
   * `ifPending`, it never fails, but leaves such a job alone.
   */
  cancel(topic: string, event: EventRef, options?: Optional<{ ifPending: boolean; ifUnfinished: boolean }>): void;
  /** The commit fails with "item_refused" if the event is not pending. */
  reschedule(topic: string, event: EventRef, to: RescheduleOptions): void;
  /** The commit fails if the event does not exist, but not if the signal is a duplicate or late. */
  sendSignal(topic: string, event: EventRef, name: string, value?: unknown): void;
}

type Item = MessageInitShape<typeof TxnItemSchema>;
type Read = { keyspace: string; key: Uint8Array; end?: Uint8Array; toEnd?: boolean };
/** A buffered put, or a delete if there is no value. */
type Write = { keyspace: string; key: Uint8Array; value: Uint8Array | undefined };

/** A worker's transaction is urgent, because its job must not wait behind the client's other calls. */
type RunOptions = CallOptions & Pick<Policy, "urgent">;

/** After this many conflicts, a transaction reserves its keys, so that it cannot starve. */
const conflictsBeforeReserving = 2;

/** Runs a function with optimistic concurrency control, and runs it again after each conflict. */
export async function transact<T>(
  connection: Connection,
  keyspace: string,
  body: (tx: TransactionRun) => T | Promise<T>,
  options: RunOptions,
): Promise<T> {
  const timeout = millis(options.timeout ?? connection.timeout);
  let previous: TransactionRun | undefined;
  let first: { id: RequestId; failedAt: number } | undefined;
  for (let conflicts = 0; ; conflicts++) {
    const tx = new TransactionRun(connection, keyspace, options);
    try {
      if (previous && first && conflicts >= conflictsBeforeReserving) {
        await tx.reserve(previous, first.id, conflicts > conflictsBeforeReserving);
      }
      const result = await body(tx);
      await tx.commit();
      return result;
    } catch (error) {
      if (!tx.conflict) throw error;
      first ??= { id: connection.session.ids.next(), failedAt: now() };
      if (now() - first.failedAt > timeout) throw tx.conflict;
    } finally {
      await tx.end();
    }
    previous = tx;
    await sleep(backoff(conflicts), options.signal);
  }
}

/** One run of a transaction's function. */
export class TransactionRun implements Transaction {
  /** Set once a read or the commit has failed because the snapshot is outdated. */
  conflict: AlmanacError | undefined;
  /** The latest error of a read or of the commit. */
  lastError: unknown;
  readonly onFailedCommit = new Set<(error: unknown) => void>();
  readonly #connection: Connection;
  readonly #keyspace: string;
  #policy: Policy & CallOptions;
  /** Only reads with a result are recorded, because a rejected one would fail the commit. */
  readonly #reads = new Map<string | Read, Read>();
  /** The span that each scan requested, if `#reads` holds only a part of it. */
  readonly #wholeSpans = new Map<Read, Read>();
  readonly #writes = new Map<string, Write>();
  readonly #eventItems: Item[] = [];
  readonly #publishes: { outcome: PublishOutcome | undefined }[] = [];
  #snapshot: Promise<bigint> | undefined;
  #reservation: { requestId: RequestId; first: RequestId; spans: Read[] } | undefined;
  /** What the published events need from the cluster. */
  #requirement: Requirement | undefined;
  #ended = false;

  constructor(connection: Connection, keyspace: string, { signal, timeout, urgent = false }: RunOptions) {
    this.#connection = connection;
    this.#keyspace = keyspace;
    this.#policy = { kind: "read", patient: true, signal, timeout, urgent };
  }

  async get(name: Key, options?: InKeyspace): Promise<Entry | undefined> {
    checkOptions("tx.get", options);
    const read = { keyspace: this.#keyspaceOf(options), key: encodeKey(name) };
    const write = this.#writes.get(identify(read));
    if (write) return ownEntry(write);
    try {
      if (this.#snapshot) {
        const request = { ...read, revision: await this.#snapshot, sameKeyspace: true };
        const { kv } = await this.#connection.call(KV.method.get, request, this.#policy);
        this.#reads.set(identify(read), read);
        return kv && new Entry(kv);
      }
      // The first read also obtains the snapshot, which saves a round trip.
      const ops = [{ op: { case: "range" as const, value: { key: read.key } } }];
      // biome-ignore lint/suspicious/noThenProperty: the field has this name in the API
      const response = this.#connection.call(KV.method.txn, { keyspace: read.keyspace, then: ops }, this.#policy);
      await this.#takeSnapshot(response.then(({ revision }) => revision));
      const result = (await response).results[0]?.result;
      this.#reads.set(identify(read), read);
      const kv = result?.case === "range" ? result.value.kvs[0] : undefined;
      return kv && new Entry(kv);
    } catch (error) {
      throw this.#noteError(error);
    }
  }

  async *scan(span: Span, options: InKeyspace & ScanOrder = {}): AsyncGenerator<Entry, void> {
    checkOptions("tx.scan", options);
    const { reverse = false, keysOnly = false } = options;
    const request = create(ScanRequestSchema, {
      keyspace: this.#keyspaceOf(options),
      ...bounds(span),
      reverse,
      keysOnly,
    });
    const read = { keyspace: request.keyspace, key: request.start, end: request.end, toEnd: request.end.length === 0 };
    let stoppedAt: Uint8Array | undefined;
    try {
      for await (const entry of this.#scanWithOwnWrites(request)) {
        this.#reads.set(read, read);
        stoppedAt = new Uint8Array(entry.keyBytes);
        yield entry;
        stoppedAt = undefined;
      }
      this.#reads.set(read, read);
    } catch (error) {
      throw this.#noteError(error);
    } finally {
      // If the caller has left its loop early, changes to the rest of the span are no conflict.
      if (stoppedAt) {
        this.#wholeSpans.set(read, { ...read });
        Object.assign(read, reverse ? { key: stoppedAt } : { end: successor(stoppedAt), toEnd: false });
      }
    }
  }

  put(key: Key, value: Value, options?: InKeyspace): void {
    this.#write("tx.put", key, encodeValue(value), options);
  }

  delete(key: Key, options?: InKeyspace): void {
    this.#write("tx.delete", key, undefined, options);
  }

  publish(topic: string, payload: Value, options: EventOptions = {}): PendingPublish {
    checkOptions("tx.publish", options);
    const event = encodeEvent(payload, options, this.#keyspace);
    this.#add({ item: { case: "publish", value: { topic, events: [event] } } });
    this.#requirement ??= requirementOf(event.headers);
    const pending = { outcome: undefined };
    this.#publishes.push(pending);
    return pending;
  }

  cancel(topic: string, event: EventRef, options: Optional<{ ifPending: boolean; ifUnfinished: boolean }> = {}): void {
    checkOptions("tx.cancel", options);
    const { ifPending = false, ifUnfinished = false } = options;
    const value = { topic, events: [encodeCancelRef(event)] };
    this.#add({ item: { case: "cancel", value }, ifPending, ifUnfinished });
  }

  reschedule(topic: string, event: EventRef, to: RescheduleOptions): void {
    checkOptions("tx.reschedule", to);
    this.#add({ item: { case: "reschedule", value: encodeReschedule(topic, event, to) } });
  }

  sendSignal(topic: string, event: EventRef, name: string, value?: unknown): void {
    this.#add({ item: { case: "signal", value: encodeSignal(topic, event, name, value) } });
  }

  /** The step becomes the first item, so that its refusal has a known index. */
  step(value: MessageInitShape<typeof TxnStepSchema>): void {
    this.#eventItems.unshift({ item: { case: "step", value } });
  }

  ack(topic: string, group: string, deliveryId: string): void {
    this.#add({ item: { case: "ack", value: { topic, group, deliveryIds: [deliveryId] } } });
  }

  /**
   * Reserves the keys that the previous run used. If that fails, this run proceeds optimistically.
   * `wide` reserves each scan's whole span, because this run may scan further than the previous one.
   */
  async reserve(previous: TransactionRun, first: RequestId, wide: boolean): Promise<void> {
    const writes = [...previous.#writes].map(([id, { keyspace, key }]) => [id, { keyspace, key }] as const);
    const widened = wide ? previous.#wholeSpans : [];
    const spans = [...new Map<string | Read, Read>([...previous.#reads, ...widened, ...writes]).values()];
    this.#reservation = { requestId: this.#connection.session.ids.next(), first, spans };
    // The calls that wait for the reserved keys may fill the client's window.
    this.#policy = { ...this.#policy, urgent: true };
    const turn = this.#connection.call(Transactions.method.turn, this.#reservation, this.#policy);
    await this.#takeSnapshot(turn.then(({ snapshot }) => snapshot)).catch(() => {});
  }

  async commit(): Promise<void> {
    this.#ended = true;
    if (this.conflict) throw this.conflict; // the function has caught the error of a read
    const writes = [...this.#writes.values()].map(({ keyspace, key, value }): Item => {
      return {
        item: value ? { case: "put", value: { keyspace, key, value } } : { case: "delete", value: { keyspace, key } },
      };
    });
    const items = [...this.#eventItems, ...writes]; // in this order, so that a refusal's index counts events
    if (items.length === 0) return;
    const snapshot = (this.#reads.size > 0 && (await this.#snapshot)) || 0n;
    const reads = snapshot === 0n ? [] : [...this.#reads.values()];
    const request = { requestId: this.#reservation?.requestId, snapshot, reads, items };
    const fail = (error: AlmanacError): never => {
      this.lastError = error;
      if (isConflict(error)) this.conflict = error;
      for (const notify of this.onFailedCommit) notify(error);
      throw error;
    };
    if (this.#requirement) await this.#connection.requireLevel(this.#requirement, this.#policy).catch(fail);
    const { publishOutcomes } = await this.#connection
      .call(Transactions.method.commit, request, { ...this.#policy, kind: "write" })
      .catch(fail);
    for (const [i, pending] of this.#publishes.entries()) {
      const outcome = publishOutcomes[i];
      if (outcome) pending.outcome = enumName<PublishOutcome>(Outcomes, outcome);
    }
  }

  /** Ends the run. If the reservation cannot be released, it expires within seconds. */
  async end(): Promise<void> {
    this.#ended = true;
    if (!this.#reservation) return;
    const request = { ...this.#reservation, end: true };
    await this.#connection.call(Transactions.method.turn, request, { kind: "read", timeout: 1000 }).catch(() => {});
  }

  /** Omits the keys that the caller creates during the scan, so that its loop always ends. */
  async *#scanWithOwnWrites(request: ScanRequest): AsyncGenerator<Entry, void> {
    const { keyspace, start, end, reverse, keysOnly } = request;
    const compare = (a: Uint8Array, b: Uint8Array): number => (reverse ? -1 : 1) * Buffer.compare(a, b);
    const own = [...this.#writes.values()]
      .filter((write) => write.keyspace === keyspace)
      .map(({ key }) => key)
      .filter((key) => Buffer.compare(key, start) >= 0 && (end.length === 0 || Buffer.compare(key, end) < 0))
      .sort((a, b) => compare(b, a)); // the next key comes last
    const visible = (key: Uint8Array, stored?: Entry): Entry[] => {
      const write = this.#writes.get(identify({ keyspace, key }));
      const entry = write ? ownEntry(write, keysOnly) : stored;
      return entry ? [entry] : [];
    };
    const revision = await (this.#snapshot ?? this.#takeSnapshot(currentRevision(this.#connection, this.#policy)));
    for await (const stored of scan(this.#connection, { ...request, revision, sameKeyspace: true }, this.#policy)) {
      for (let key = own.at(-1); key && compare(key, stored.keyBytes) <= 0; key = own.at(-1)) {
        own.pop();
        if (compare(key, stored.keyBytes) < 0) yield* visible(key);
      }
      yield* visible(stored.keyBytes, stored);
    }
    for (const key of own.reverse()) yield* visible(key);
  }

  /** Concurrent reads wait for the same snapshot. If it fails, a later read obtains another. */
  #takeSnapshot(revision: Promise<bigint>): Promise<bigint> {
    this.#snapshot = revision.catch((error) => {
      this.#snapshot = undefined;
      throw error;
    });
    return this.#snapshot;
  }

  /** A read that is still in flight during the commit must not cause a second run. */
  #noteError(error: unknown): unknown {
    this.lastError = error;
    if (isConflict(error) && !this.#ended) this.conflict = error;
    return error;
  }

  #write(call: "tx.put" | "tx.delete", key: Key, value: Uint8Array | undefined, options: InKeyspace | undefined): void {
    if (options && isConditional(options)) {
      throw invalid("a write in a transaction takes no condition", "read the key with tx.get, and then decide");
    }
    checkOptions(call, options);
    const write = { keyspace: this.#keyspaceOf(options), key: encodeKey(key), value };
    this.#writes.set(identify(write), write);
  }

  #add(item: Item): void {
    this.#checkOpen();
    this.#eventItems.push(item);
  }

  #keyspaceOf(options: InKeyspace | undefined): string {
    this.#checkOpen();
    return (options?.keyspace ?? this.#keyspace) || "default";
  }

  #checkOpen(): void {
    const remedy = "await all work on the transaction before its function returns";
    if (this.#ended) throw new AlmanacError("closed", "the transaction has ended", { remedy });
  }
}

export async function currentRevision(connection: Connection, policy: Policy): Promise<bigint> {
  return (await connection.call(Transactions.method.begin, {}, policy)).snapshot;
}

function isConflict(error: unknown): error is AlmanacError {
  return hasReason(error, "conflict", "compacted");
}

function identify({ keyspace, key }: Read): string {
  return `${Buffer.from(key).toString("hex")} ${keyspace}`;
}

function ownEntry({ key, value }: Write, keyOnly = false): Entry | undefined {
  return value && new Entry({ key: new Uint8Array(key), value: new Uint8Array(keyOnly ? [] : value) });
}
