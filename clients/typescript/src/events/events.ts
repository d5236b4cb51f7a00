import { inspect } from "node:util";
import { create, type MessageInitShape } from "@bufbuild/protobuf";
import { invalid } from "../core/errors.js";
import { checkOptions } from "../core/options.js";
import { checkEffect } from "../core/scopes.js";
import {
  checkText,
  type Duration,
  decodeText,
  delayMillis,
  encodeKey,
  encodeValue,
  enumName,
  type Key,
  noBytes,
  type Optional,
  type Time,
  timeField,
  toDate,
  type Value,
} from "../core/values.js";
import * as api from "../gen/almanac/v1/events_pb.js";
import { conditionText, type InKeyspace } from "../keys/keys.js";
import { noteCancel } from "./origin.js";

/** When an event is due. Set at most one of the two; the default is now, as is a negative delay. */
export type Timing = Optional<{ delay: Duration; at: Time }>;

export type EventHeaders = Readonly<Record<string, string | Uint8Array>>;

/** The header with the name of a job's task. */
export const taskHeader = "task";
/** Precedes the name of a workflow in that header. */
export const workflowPrefix = "almanac.workflow/";

export type EventOptions = Timing &
  InKeyspace &
  Optional<{
    /** The message ID. While the topic remembers it, another event with this ID is a duplicate. */
    id: string;
    /** The ordering key. An ordered group runs the events of a key one at a time. */
    key: Key;
    headers: EventHeaders;
    /** Replaces the unfinished event with the same ID, after the attempt that may be running. */
    replace: boolean;
    /**
     * Makes this event a duplicate exactly if the newest one with its ID and key is unfinished,
     * however old that is. It needs `id`, and excludes `replace`.
     */
    unique: "unfinished";
    /**
     * A guard, such as "orders/17 value = open". If it is false at the due time, the event is
     * skipped.
     */
    onlyIf: string;
  }>;

export type NewEvent = EventOptions & { readonly payload: Value };

/** A reference that stays valid when the event is rescheduled. It can be stored as JSON. */
export interface Handle {
  readonly partition: number;
  readonly handle: string;
}

/**
 * An event's ID and ordering key, a job, a task's handle, or a result of `publish` or `listEvents`.
 * If `key` is absent, and no event without a key has the ID, the cluster looks under all keys. It
 * refuses several matches. An empty `key` names only the event without a key.
 */
export type EventRef = { readonly id: string; readonly key?: Key | undefined } | Handle;

export type PublishOutcome = "published" | "duplicate" | "replaced";

export interface Published extends Handle {
  readonly outcome: PublishOutcome;
  /** For a duplicate, this is the due time of the existing event. */
  readonly due: Date;
}

export type CancelOptions = Optional<{
  /** Ends a started or dead workflow at once. It then neither cleans up nor cancels its children. */
  force: boolean;
}>;

/**
 * After "handed_out", a worker may already be running the event. It is not delivered again, unless
 * it is a started workflow, which continues until it has cleaned up. A dead workflow stays dead, and
 * cleans up when it is retried.
 */
export type CancelOutcome = "cancelled" | "withdrawn" | "handed_out" | "already_cancelled" | "not_found";
export type RescheduleOutcome = "moved" | "already_due" | "already_cancelled" | "not_found";
export type RescheduleOptions = Timing & Optional<{ payload: Value }>;

export type EventFilter = Optional<{
  /** The default is "pending". */
  state: "pending" | "due" | "all";
  /** Selects the events that are due from this time, and before the time `to`. */
  from: Time;
  to: Time;
  idPrefix: string;
  key: Key;
  headers: EventHeaders;
}>;

/** The contents of an event. */
export class EventData<T = unknown> {
  /** The message ID; empty if the event has none. */
  readonly id: string;
  readonly due: Date;
  readonly payload: Uint8Array;
  readonly keyBytes: Uint8Array;
  readonly #headers: readonly api.Header[];

  /** @internal */
  constructor(event: api.StoredEvent | api.Delivery) {
    this.id = event.messageId;
    this.due = toDate(event.position?.dueMs);
    this.payload = event.payload;
    this.keyBytes = event.orderingKey;
    this.#headers = event.headers;
  }

  /** The ordering key as text. Like `text` and `header`, this throws if the bytes are not UTF-8. */
  get key(): string {
    return decodeText(this.keyBytes);
  }

  text(): string {
    return decodeText(this.payload);
  }

  json(): T {
    return JSON.parse(this.text());
  }

  header(name: string): string | undefined {
    const value = this.#headers.find((header) => header.name === name)?.value;
    return value && decodeText(value);
  }

  /** All headers, with their values as bytes. */
  get headers(): Record<string, Uint8Array> {
    return decodeHeaders(this.#headers);
  }
}

/** An event in a topic. */
export class StoredEvent<T = unknown> extends EventData<T> implements Handle {
  readonly partition: number;
  readonly handle: string;
  /** An event is "skipped" if its guard was false. */
  readonly state: "pending" | "due" | "cancelled" | "skipped";

  /** @internal */
  constructor(event: api.StoredEvent) {
    super(event);
    this.partition = event.partition;
    this.handle = formatHandle(event.handle);
    this.state = enumName(api.EventState, event.state);
  }
}

/** Copies the bytes of an event, which would otherwise keep their whole frame in memory. */
export function streamedEvent<T>(event: api.StoredEvent): StoredEvent<T> {
  const headers = event.headers.map((header) => ({ ...header, value: header.value.slice() }));
  return new StoredEvent({ ...event, headers, payload: event.payload.slice(), orderingKey: event.orderingKey.slice() });
}

/** The state of an event in one consumer group. */
export type Standing = "unsettled" | "in_flight" | "retrying" | "acked" | "dead";

export function checkUnique({ unique, id, replace }: EventOptions): void {
  if (unique === undefined) return;
  if (unique !== "unfinished") throw invalid(`unique cannot be ${inspect(unique)}`, 'use "unfinished", or omit it');
  if (!id) throw invalid("unique needs an id", 'pass one that names the work, such as "sync-user-17"');
  if (replace) throw invalid("unique and replace must not both be set", "remove one of them");
}

export function encodeEvent(payload: Value, options: EventOptions, keyspace: string): api.NewEvent {
  checkUnique(options);
  const { id, key, headers, replace, unique, onlyIf } = options;
  if (!id) checkEffect("publishes an event without an ID", "almanac.publish");
  const guardKeyspace = checkText("keyspace", options.keyspace ?? keyspace);
  return create(api.NewEventSchema, {
    payload: encodeValue(payload),
    messageId: id === undefined ? "" : checkText("id", id),
    orderingKey: key === undefined ? noBytes : encodeKey(key),
    headers: encodeHeaders(headers),
    replace: Boolean(replace),
    uniqueWhileUnfinished: unique === "unfinished",
    onlyIf: onlyIf === undefined ? undefined : { text: conditionText(onlyIf), keyspace: guardKeyspace },
    ...encodeTiming(options),
  });
}

/** Fills in the options that an event of `publishMany` does not set itself. */
export function withDefaults(event: NewEvent, defaults: EventOptions): EventOptions {
  const { delay, at } = event.delay === undefined && event.at === undefined ? defaults : event;
  const { key = defaults.key, headers = defaults.headers, replace = defaults.replace } = event;
  const { unique = defaults.unique, onlyIf = defaults.onlyIf, keyspace = defaults.keyspace } = event;
  return { id: event.id, delay, at, key, headers, replace, unique, onlyIf, keyspace };
}

function encodeTiming({ delay, at }: Timing): { delayMs: bigint; dueMs: bigint } {
  if (delay !== undefined && at !== undefined) throw invalid("delay and at must not both be set");
  return { delayMs: delay === undefined ? 0n : BigInt(delayMillis(delay)), dueMs: timeField(at) };
}

export function encodeHeaders(headers: EventHeaders = {}): { name: string; value: Uint8Array }[] {
  // A Map, or the Headers of fetch, has no properties.
  const entries =
    typeof headers.get === "function" ? [...(headers as unknown as Map<string, string>)] : Object.entries(headers);
  return entries.map(([name, value]) => ({ name, value: encodeValue(value) }));
}

export function decodeHeaders(headers: readonly { name: string; value: Uint8Array }[]): Record<string, Uint8Array> {
  return Object.fromEntries(headers.map(({ name, value }) => [name, value]));
}

/** Marks a task's handle, for which an absent key means that the job has none. */
export const knowsKey: unique symbol = Symbol.for("almanac.knowsKey");

export function encodeRef(ref: EventRef): MessageInitShape<typeof api.EventRefSchema> {
  if (typeof ref !== "object") throw invalid("an event must be identified by an object", 'use { id: "…" }');
  // Jobs, task handles and listed events are instances of classes.
  if (Object.getPrototypeOf(ref) === Object.prototype) {
    checkOptions("handle" in ref ? "the handle of an event" : "a reference to an event", ref);
  }
  if (!("handle" in ref)) {
    const search = ref.key == null && !(knowsKey in ref);
    return { messageId: checkText("id", ref.id), orderingKey: encodeKey(ref.key ?? ""), search };
  }
  const [, dueMs, sequence] = /^(\d+)-(\d+)$/.exec(ref.handle) ?? [];
  if (!dueMs || !sequence) throw invalid(`"${ref.handle}" is not the handle of an event`);
  return { partition: ref.partition, handle: { dueMs: BigInt(dueMs), sequence: BigInt(sequence) } };
}

/** It also tells the current step of the cancel. */
export function encodeCancelRef(ref: EventRef): MessageInitShape<typeof api.EventRefSchema> {
  const encoded = encodeRef(ref);
  if (encoded.messageId) encoded.undoesEnqueue = noteCancel(encoded.messageId);
  return encoded;
}

export function formatHandle(position: api.Position | undefined): string {
  return `${position?.dueMs}-${position?.sequence}`;
}

/** Returns the text of a task's handle. */
export function formatTaskHandle(queue: string, id: string, key: string | undefined): string {
  return (key ? [queue, id, key] : [queue, id]).map(encodeURIComponent).join("/");
}

export function encodeReschedule(topic: string, ref: EventRef, to: RescheduleOptions): api.EventsRescheduleRequest {
  if (to.delay === undefined && to.at === undefined) {
    throw invalid("reschedule needs the option delay or at", "to make the event due now, use { delay: 0 }");
  }
  const payload = to.payload === undefined ? undefined : encodeValue(to.payload);
  return create(api.EventsRescheduleRequestSchema, { topic, event: encodeRef(ref), payload, ...encodeTiming(to) });
}

export function encodeFilter(filter: EventFilter): MessageInitShape<typeof api.EventFilterSchema> {
  const { state = "pending", from, to, idPrefix = "", key = "", headers } = filter;
  const states = { pending: api.EventStates.PENDING, due: api.EventStates.DUE, all: api.EventStates.ALL }[state];
  if (states === undefined) throw invalid(`the state "${state}" is unknown`, 'use "pending", "due" or "all"');
  const [fromMs, toMs] = [timeField(from), timeField(to)];
  return { states, fromMs, toMs, idPrefix, orderingKey: encodeKey(key), headers: encodeHeaders(headers) };
}
