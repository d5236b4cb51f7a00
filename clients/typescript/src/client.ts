import type {
  DescMessage,
  DescMethodServerStreaming,
  DescMethodUnary,
  MessageInitShape,
  MessageShape,
} from "@bufbuild/protobuf";
import { create } from "@bufbuild/protobuf";
import { checkResult } from "./core/callbacks.js";
import { shareAcrossCopies } from "./core/copies.js";
import { AlmanacError, closedError, invalid, UnknownOutcomeError } from "./core/errors.js";
import { isAsyncIterable, mapList } from "./core/lists.js";
import { checkOptions } from "./core/options.js";
import { type Duration, encodeKey, encodeValue, enumName, type Key, type Optional, type Value } from "./core/values.js";
import type {
  CancelOptions,
  CancelOutcome,
  EventFilter,
  EventOptions,
  EventRef,
  NewEvent,
  Published,
  RescheduleOptions,
  RescheduleOutcome,
  Standing,
  StoredEvent,
} from "./events/events.js";
import * as events from "./events/events.js";
import { requirementOf } from "./events/instructions.js";
import { Publisher } from "./events/publisher.js";
import type { JobState, SignalOutcome } from "./events/records.js";
import * as records from "./events/records.js";
import { ResultPoller } from "./events/results.js";
import { decodeSchedule, encodeDefinition, type Schedule, type ScheduleDefinition } from "./events/schedules.js";
import { createGroup, createTopic, type GroupOptions, type TopicOptions } from "./events/topics.js";
import { EventAnswer, EventStanding, Events, EventsListRequestSchema } from "./gen/almanac/v1/events_pb.js";
import { KV, OpSchema, ScanRequestSchema, WatchRequestSchema } from "./gen/almanac/v1/kv_pb.js";
import { Records } from "./gen/almanac/v1/records_pb.js";
import { Schedules } from "./gen/almanac/v1/schedules_pb.js";
import type {
  Change,
  Entry,
  InKeyspace,
  ReadOptions,
  ScanOrder,
  Span,
  WatchOptions,
  WriteOptions,
} from "./keys/keys.js";
import * as keys from "./keys/keys.js";
import { parseHandle, type TaskHandle } from "./tasks/handle.js";
import { Queue } from "./tasks/queue.js";
import { type ServeOptions, taskSources, type WeightedQueue } from "./tasks/serve.js";
import type { QueueOptions } from "./tasks/settings.js";
import { currentRevision, type Transaction, transact } from "./transactions/transaction.js";
import { type CallOptions, type Policy, policyOf } from "./transport/call.js";
import { Connection } from "./transport/connection.js";
import type { Credentials } from "./transport/session.js";
import { inHandler } from "./worker/attempt.js";
import type { Job } from "./worker/job.js";
import { ackInTransaction, ackOnReturn } from "./worker/runners.js";
import type { Source } from "./worker/source.js";
import { PollingWorker, type Worker, type WorkerOptions } from "./worker/worker.js";

export type AlmanacOptions = Credentials &
  Optional<{
    /** The HTTP addresses of nodes or of a load balancer. The default is "localhost:7402". */
    endpoints: readonly string[];
    /** The keyspace of calls that name none. The default is the cluster's default keyspace. */
    keyspace: string;
    /** The time limit of each call with all its retries. The default is 30 s. */
    timeout: Duration;
  }>;

/**
 * Thrown by `publishMany` if any event failed. Its reason is "unknown_outcome" if any event's is.
 */
export class PublishManyError extends AlmanacError {
  override name = "PublishManyError";

  constructor(
    cause: AlmanacError,
    /** The result or the error of each event. */
    readonly results: readonly (Published | AlmanacError)[],
  ) {
    const failed = results.filter((result) => result instanceof Error).length;
    const { reason, message, remedy, retryAfter } = cause;
    super(reason, `${failed} of ${results.length} events failed: ${message}`, { remedy, retryAfter, cause });
  }
}
shareAcrossCopies(PublishManyError, "PublishManyError");

const read = (options?: CallOptions): Policy => policyOf("read", options);
const write = (options?: CallOptions): Policy => policyOf("write", options);

/**
 * A client of an Almanac cluster. It connects on first use. Share one client in a process. Fake timers
 * do not affect it, unless you enable those of node:test before you import this package.
 */
export class Almanac implements AsyncDisposable {
  readonly #connection: Connection;
  readonly #publisher: Publisher;
  readonly #keyspace: string;
  readonly #workers = new Set<Worker>();
  readonly #resultPollers = new Map<string, ResultPoller>();
  #closing = false;

  constructor(options: AlmanacOptions = {}) {
    if (typeof options !== "object" || !Array.isArray(options.endpoints ?? [])) {
      throw invalid("the endpoints must be an array", 'use new Almanac({ endpoints: ["localhost:7402"] })');
    }
    checkOptions("Almanac", options);
    const { endpoints = ["localhost:7402"], timeout = "30s", keyspace = "" } = options;
    this.#connection = new Connection(endpoints, timeout, options);
    this.#publisher = new Publisher(this.#connection);
    this.#keyspace = keyspace;
  }

  /**
   * Stops the workers gracefully, finishes the started publishes, and then aborts all other calls.
   * In a handler, the call does not wait for that. New workers fail with "closed" at once, and new
   * publishes do so once the workers have stopped.
   */
  async close(): Promise<void> {
    const closed = this.#close();
    if (!inHandler() || this.#workers.size === 0) await closed;
  }

  async #close(): Promise<void> {
    this.#closing = true;
    await Promise.allSettled([...this.#workers].flatMap((worker) => [worker.stop(), worker.done]));
    await this.#publisher.close();
    this.#connection.close();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** @internal */
  get connection(): Connection {
    return this.#connection;
  }

  // Tasks

  /**
   * Declares a queue. This makes no call: the queue's first use creates it. A worker knows only the
   * tasks of the object that it serves, so declare each queue once.
   */
  queue(name: string, options: QueueOptions = {}): Queue {
    return new Queue(this, name, options);
  }

  /**
   * Starts a worker, which first applies the settings and cron rules of the queues. A free slot
   * takes a job of the first queue that has one ready.
   * The worker ends if it cannot apply the settings, or if all its queues are deleted or forbidden.
   */
  serve(queues: readonly Queue[], options?: ServeOptions): Worker;
  /** With weights, as in `[[events, 4], [reports, 1]]`, the queues that have jobs share the starts. */
  serve(queues: readonly Queue[] | readonly WeightedQueue[], options?: ServeOptions): Worker;
  serve(queues: readonly Queue[] | readonly WeightedQueue[], options: ServeOptions = {}): Worker {
    return this.#startWorker(taskSources(this, this.#keyspace, queues, options), options);
  }

  /** Rebuilds a handle from its string. */
  taskHandle<Result = unknown>(text: string): TaskHandle<Result> {
    return parseHandle(this, text);
  }

  // Keys

  /** Returns undefined if the key does not exist. */
  async get(key: Key, options: ReadOptions = {}): Promise<Entry | undefined> {
    checkOptions("get", options);
    const request = { keyspace: this.#keyspaceOf(options), key: encodeKey(key), revision: options.revision ?? 0n };
    const { kv } = await this.#connection.call(KV.method.get, request, read(options));
    return kv && new keys.Entry(kv);
  }

  /** Writes a key, and returns the revision of the write. */
  async put(key: Key, value: Value, options: WriteOptions = {}): Promise<bigint> {
    checkOptions("put", options);
    const [keyspace, put] = [this.#keyspaceOf(options), { key: encodeKey(key), value: encodeValue(value) }];
    if (!keys.isConditional(options)) {
      return (await this.#connection.call(KV.method.put, { keyspace, ...put }, write(options))).revision;
    }
    const op = create(OpSchema, { op: { case: "put", value: put } });
    return (await keys.writeIf(this.#connection, keyspace, put.key, op, options)).revision;
  }

  /** Deletes a key, and reports whether it existed. */
  async delete(key: Key, options: WriteOptions = {}): Promise<boolean> {
    checkOptions("delete", options);
    const [keyspace, target] = [this.#keyspaceOf(options), { key: encodeKey(key) }];
    if (!keys.isConditional(options)) {
      return (await this.#connection.call(KV.method.delete, { keyspace, ...target }, write(options))).deleted > 0n;
    }
    const op = create(OpSchema, { op: { case: "delete", value: target } });
    const result = (await keys.writeIf(this.#connection, keyspace, target.key, op, options)).results[0]?.result;
    return result?.case === "delete" && result.value.deleted > 0n;
  }

  /** Streams the keys of a span in order, all read at one revision. */
  scan(span: Span, options: ReadOptions & ScanOrder = {}): AsyncGenerator<Entry, void> {
    checkOptions("scan", options);
    const { revision = 0n, reverse = false, keysOnly = false } = options;
    const request = { keyspace: this.#keyspaceOf(options), ...keys.bounds(span), revision, reverse, keysOnly };
    return keys.scan(this.#connection, create(ScanRequestSchema, request), read(options));
  }

  /** Streams each change of a span once, in order, through outages and until any `timeout`. */
  watch(span: Span, options: WatchOptions = {}): AsyncGenerator<Change, void> {
    checkOptions("watch", options);
    const { fromRevision = 0n } = options;
    const request = { keyspace: this.#keyspaceOf(options), ...keys.bounds(span), fromRevision };
    return keys.watch(this.#connection, create(WatchRequestSchema, request), options);
  }

  /** Returns a revision that includes every acknowledged write, for reads from one snapshot. */
  async revision(options?: CallOptions): Promise<bigint> {
    checkOptions("revision", options);
    return currentRevision(this.#connection, read(options));
  }

  /**
   * Runs a function in a serializable transaction, and returns its result. After a conflict, the
   * function runs again, so it must have no effects other than through `tx`. The timeout limits
   * each read, the commit and the time spent on conflicts, but not the function itself.
   */
  async transaction<T>(body: (tx: Transaction) => T | Promise<T>, options: CallOptions & InKeyspace = {}): Promise<T> {
    checkOptions("transaction", options);
    return transact(this.#connection, this.#keyspaceOf(options), async (tx) => checkResult(await body(tx)), options);
  }

  // Events

  /** Creates a topic, or applies the stated settings to it. Its number of partitions cannot change. */
  async createTopic(name: string, options: TopicOptions & CallOptions = {}): Promise<void> {
    checkOptions("createTopic", options);
    await createTopic(this.#connection, name, options);
  }

  /** Creates a group, or applies the stated settings to it. `start` applies only to a new group. */
  async createGroup(topic: string, group: string, options: GroupOptions & CallOptions = {}): Promise<void> {
    checkOptions("createGroup", options);
    await createGroup(this.#connection, topic, group, options);
  }

  /**
   * Publishes an event durably. Concurrent calls share requests. Events keep the order of their calls
   * if they have the same ordering key, or no key and the same ID.
   */
  async publish(topic: string, payload: Value, options: EventOptions & CallOptions = {}): Promise<Published> {
    checkOptions("publish", options);
    return this.#publisher.publish(topic, events.encodeEvent(payload, options, this.#keyspace), options);
  }

  /**
   * Publishes events, each of which succeeds or fails on its own. For all or none, use a
   * transaction. The options are the defaults for all events. It reads the whole list before it
   * publishes anything.
   */
  async publishMany(
    topic: string,
    list: Iterable<NewEvent> | AsyncIterable<NewEvent>,
    options: Omit<EventOptions, "id"> & CallOptions = {},
  ): Promise<Published[]> {
    checkOptions("publishMany", options);
    const encode = (event: NewEvent) => {
      checkOptions("an event of publishMany", event);
      return events.encodeEvent(event.payload, events.withDefaults(event, options), this.#keyspace);
    };
    const encoded = isAsyncIterable(list) ? await Array.fromAsync(list, encode) : mapList("publishMany", list, encode);
    const publishes = encoded.map((event) => this.#publisher.publish(topic, event, options));
    const results = await Promise.all(publishes.map((publish) => publish.catch((error: AlmanacError) => error)));
    const errors = results.filter((result) => result instanceof AlmanacError);
    const error = errors.find((error) => error instanceof UnknownOutcomeError) ?? errors[0];
    if (error) throw new PublishManyError(error, results);
    return results as Published[];
  }

  async cancel(topic: string, event: EventRef, options?: CancelOptions & CallOptions): Promise<CancelOutcome> {
    checkOptions("cancel", options);
    const request = { topic, events: [events.encodeCancelRef(event)], force: options?.force ?? false };
    const { results } = await this.#connection.call(Events.method.cancel, request, write(options));
    return enumName(EventAnswer, results[0]?.answer ?? 0);
  }

  /** Changes the due time of a pending event, and optionally its payload. */
  async reschedule(topic: string, event: EventRef, to: RescheduleOptions & CallOptions): Promise<RescheduleOutcome> {
    checkOptions("reschedule", to);
    const request = events.encodeReschedule(topic, event, to);
    const { result } = await this.#connection.call(Events.method.reschedule, request, write(to));
    return enumName(EventAnswer, result?.answer ?? 0);
  }

  /** Returns an event and its state in each group. It fails with "not_found" if there is none. */
  async getEvent<T = unknown>(
    topic: string,
    event: EventRef,
    options?: CallOptions,
  ): Promise<StoredEvent<T> & { readonly groups: Record<string, Standing> }> {
    checkOptions("getEvent", options);
    const request = { topic, event: events.encodeRef(event) };
    const response = await this.#connection.call(Events.method.get, request, read(options));
    if (!response.event) throw new AlmanacError("internal", "the response lacks the event");
    const groups = response.groups.map(({ group, standing }) => [group, enumName(EventStanding, standing)]);
    return Object.assign(new events.StoredEvent<T>(response.event), { groups: Object.fromEntries(groups) });
  }

  /** Streams the events of a topic, ordered by due time. */
  async *listEvents<T = unknown>(
    topic: string,
    options: EventFilter & CallOptions = {},
  ): AsyncGenerator<StoredEvent<T>, void> {
    checkOptions("listEvents", options);
    const request = create(EventsListRequestSchema, { topic, filter: events.encodeFilter(options) });
    for await (const chunk of this.#connection.stream(Events.method.list, request, read(options))) {
      request.token = chunk.token;
      for (const event of chunk.events) yield events.streamedEvent<T>(event);
      if (chunk.token.length === 0) return;
    }
  }

  // Workers

  /**
   * Starts a worker. It acks a job when the handler returns, and nacks it when the handler throws.
   */
  work<T = unknown>(
    topic: string,
    group: string,
    handler: (job: Job<T>) => unknown,
    options?: WorkerOptions<T>,
  ): Worker {
    const runner = ackOnReturn(this.#keyspace, handler, options?.results ?? false);
    return this.#work({ topic, group, runner, allowsSteps: true }, options);
  }

  /** Like `work`, but the changes through `tx` commit with the ack, so they happen exactly once. It has no steps. */
  workInTransaction<T = unknown>(
    topic: string,
    group: string,
    handler: (job: Job<T>, tx: Transaction) => unknown,
    options?: WorkerOptions<T>,
  ): Worker {
    if (options?.results) throw invalid("workInTransaction stores no results", "use work, and call job.transaction");
    const runner = ackInTransaction(this.#connection, this.#keyspace, handler);
    return this.#work({ topic, group, runner, allowsSteps: false }, options);
  }

  // Results and signals

  /**
   * Waits until a job has ended, and returns the value of its handler, whose worker needs the
   * option `results`. It throws a JobError if the job has not succeeded.
   */
  async result<T = unknown>(topic: string, group: string, event: EventRef, options: CallOptions = {}): Promise<T> {
    checkOptions("result", options);
    const name = JSON.stringify([topic, group]);
    const poller = this.#resultPollers.get(name) ?? new ResultPoller(this.#connection, topic, group);
    this.#resultPollers.set(name, poller);
    return records.decodeResult(await poller.wait(event, options));
  }

  /** Returns the status, the progress and the attempts of a job, and why it waits. */
  async getJob<T = unknown>(
    topic: string,
    group: string,
    event: EventRef,
    options: CallOptions = {},
  ): Promise<JobState<T>> {
    checkOptions("getJob", options);
    const request = { topic, group, event: events.encodeRef(event) };
    return records.decodeState((await this.#connection.call(Records.method.describe, request, read(options))).record);
  }

  /**
   * Stores a signal for a job, whether or not it is waiting yet. A workflow receives every signal, and
   * other jobs only the first of each name. It fails with "not_found" if the event does not exist.
   */
  async sendSignal(
    topic: string,
    event: EventRef,
    name: string,
    value?: unknown,
    options: CallOptions = {},
  ): Promise<SignalOutcome> {
    checkOptions("sendSignal", options);
    const request = records.encodeSignal(topic, event, name, value);
    const { outcome } = await this.#connection.call(Records.method.signal, request, write(options));
    return records.decodeSignalOutcome(outcome);
  }

  // Schedules

  /**
   * Creates a schedule or replaces its definition. It is safe to call each time a program starts.
   */
  async putSchedule(topic: string, name: string, options: ScheduleDefinition & CallOptions): Promise<Schedule> {
    checkOptions("putSchedule", options);
    const request = { topic, name, definition: encodeDefinition(options) };
    const requirement = requirementOf(request.definition.headers ?? []);
    if (requirement) await this.#connection.requireLevel(requirement, write(options));
    return decodeSchedule((await this.#connection.call(Schedules.method.put, request, write(options))).schedule);
  }

  /** Fails with "not_found" if there is no such schedule. */
  async getSchedule(topic: string, name: string, options?: CallOptions): Promise<Schedule> {
    checkOptions("a call on schedules", options);
    return decodeSchedule((await this.#connection.call(Schedules.method.get, { topic, name }, read(options))).schedule);
  }

  /** Streams the schedules of a topic, ordered by name. */
  async *listSchedules(topic: string, options?: CallOptions): AsyncGenerator<Schedule, void> {
    checkOptions("a call on schedules", options);
    let after = "";
    do {
      const policy = { ...read(options), patient: after !== "" };
      const page = await this.#connection.call(Schedules.method.list, { topic, after }, policy);
      yield* page.schedules.map(decodeSchedule);
      after = page.nextAfter;
    } while (after !== "");
  }

  /** Runs whose time passes during the pause are never published. */
  async pauseSchedule(topic: string, name: string, options?: CallOptions): Promise<void> {
    checkOptions("a call on schedules", options);
    await this.#connection.call(Schedules.method.setPaused, { topic, name, paused: true }, write(options));
  }

  async resumeSchedule(topic: string, name: string, options?: CallOptions): Promise<void> {
    checkOptions("a call on schedules", options);
    await this.#connection.call(Schedules.method.setPaused, { topic, name, paused: false }, write(options));
  }

  async deleteSchedule(topic: string, name: string, options?: CallOptions): Promise<void> {
    checkOptions("a call on schedules", options);
    await this.#connection.call(Schedules.method.delete, { topic, name }, write(options));
  }

  // Any method of the API

  /**
   * Calls a method from `@almanacdb/client/api/*`. If its request has no request ID, an attempt
   * with an unknown outcome is retried only if you declare the call `idempotent`.
   */
  async call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions & Optional<{ idempotent: boolean }> = {},
  ): Promise<MessageShape<O>> {
    checkOptions("call", options);
    return this.#connection.call(method, request, policyOf(options.idempotent ? "idempotent" : "write", options));
  }

  /** Calls a streaming method. It does not resume after a failure. */
  stream<I extends DescMessage, O extends DescMessage>(
    method: DescMethodServerStreaming<I, O>,
    request: MessageInitShape<I>,
    options?: CallOptions,
  ): AsyncGenerator<MessageShape<O>, void> {
    checkOptions("stream", options);
    return this.#connection.stream(method, create(method.input, request), write(options));
  }

  #work<T>(source: Source<T>, options: WorkerOptions<T> = {}): Worker {
    checkOptions("work", options);
    return this.#startWorker([source], options);
  }

  #startWorker<T>(sources: Source<T>[], options: WorkerOptions<T>): Worker {
    if (this.#closing) throw closedError();
    const worker: Worker = new PollingWorker(this.#connection, sources, options, () => this.#workers.delete(worker));
    this.#workers.add(worker);
    return worker;
  }

  #keyspaceOf({ keyspace = this.#keyspace }: InKeyspace): string {
    return keyspace;
  }
}
