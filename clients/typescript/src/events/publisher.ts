import { Abort, onAbort } from "../core/abort.js";
import { nextTurn, now, startTimer, stopTimer } from "../core/clock.js";
import { AlmanacError, cancelled, closedError, itemError, UnknownOutcomeError } from "../core/errors.js";
import { activeTraceparent, withTraceparent } from "../core/tracing.js";
import { enumName, millis, toDate } from "../core/values.js";
import { Events, type NewEvent, PublishOutcome, type PublishResponse } from "../gen/almanac/v1/events_pb.js";
import { kindOf } from "../transport/admission.js";
import { fitsBatch, splitRejected } from "../transport/batch.js";
import { attemptShare, type CallOptions } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";
import { afterUnknownOutcome, Failure, mayRetry } from "../transport/retry.js";
import type { Place } from "../transport/window.js";
import { formatHandle, type Published } from "./events.js";
import { requirementOf } from "./instructions.js";

/** A caller waits this much longer than its batch, whose error would be more precise. */
const timeoutMargin = 100;
/** A batch waits this long for the previous one, so that a stalled request does not stall it. */
const maxDelay = 250;

interface Waiter {
  readonly event: NewEvent;
  /** Events with the same lane keep their order. An empty lane imposes no order. */
  readonly lane: string;
  readonly timeout: number;
  readonly place: Place;
  state: "queued" | "sent" | "done";
  finish(result: Published | AlmanacError): void;
  onGiveUp?: () => void;
}

/**
 * Combines concurrent publishes into batches. The events that arrive while a request is in flight
 * form the next batch. The window limits how many are in flight.
 */
export class Publisher {
  readonly #connection: Connection;
  readonly #topics = new Map<string, { queue: Waiter[]; drained: Promise<void> }>();
  #closed = false;
  /** The number of publishes without a result, including those that wait in the window. */
  #unfinished = 0;
  #idle: Promise<void> | undefined;
  #onIdle = (): void => {};

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  publish(topic: string, event: NewEvent, { signal, timeout }: CallOptions): Promise<Published> {
    return new Promise((resolve, reject) => {
      const ms = millis(timeout ?? this.#connection.timeout);
      if (signal?.aborted) throw cancelled(signal);
      if (this.#closed) throw closedError();
      event.traceparent = activeTraceparent();
      const settle = (result: Published | AlmanacError): void => {
        if (result instanceof AlmanacError) reject(result);
        else resolve(result);
        this.#unfinished--;
        if (this.#unfinished === 0) this.#onIdle();
      };
      this.#unfinished++;
      // Each event takes its own place, so that a batch contains only those that still have time.
      const window = this.#connection.windows.writes;
      const bytes = event.payload.length + event.headers.reduce((sum, { value }) => sum + value.length, 0);
      const deadline = now() + ms;
      const enqueue = (place: Place): void => this.#enqueue(topic, event, ms, signal, place, settle);
      const place = window.tryEnter(bytes, deadline);
      if (place) enqueue(place);
      else window.wait(kindOf(Events.method.publish, { topic }), bytes, deadline, signal, enqueue, settle);
    });
  }

  /** Waits for the started publishes. It rejects later ones, which could prolong that forever. */
  async close(): Promise<void> {
    this.#closed = true;
    this.#idle ??= new Promise((resolve) => {
      this.#onIdle = resolve;
    });
    if (this.#unfinished > 0) await this.#idle;
    await Promise.all([...this.#topics.values()].map(({ drained }) => drained));
  }

  #enqueue(
    topic: string,
    event: NewEvent,
    timeout: number,
    signal: AbortSignal | undefined,
    place: Place,
    settle: Waiter["finish"],
  ): void {
    const finish = (result: Published | AlmanacError): void => {
      if (waiter.state === "done") return;
      waiter.state = "done";
      stopTimer(timer);
      removeListener();
      this.#connection.windows.writes.leave(place, result instanceof AlmanacError ? { error: result } : undefined);
      settle(result);
    };
    const giveUp = (error: AlmanacError): void => {
      finish(waiter.state === "sent" ? afterUnknownOutcome(error) : error);
      waiter.onGiveUp?.();
    };
    const lane = event.orderingKey.length > 0 ? Buffer.from(event.orderingKey).toString("latin1") : event.messageId;
    const waiter: Waiter = { event, lane, timeout, place, state: "queued", finish };
    const timer = startTimer(place.deadline - place.entered + timeoutMargin, () =>
      giveUp(new AlmanacError("deadline_exceeded", `the publish to ${topic} did not finish within ${timeout} ms`)),
    );
    let removeListener = (): void => {};
    removeListener = onAbort(signal, () => giveUp(cancelled(signal)));
    this.#queueOf(topic).push(waiter);
  }

  #queueOf(topic: string): Waiter[] {
    const active = this.#topics.get(topic);
    if (active) return active.queue;
    const queue: Waiter[] = [];
    this.#topics.set(topic, { queue, drained: this.#drain(topic, queue) });
    return queue;
  }

  async #drain(topic: string, queue: Waiter[]): Promise<void> {
    const inFlight = new Set<Waiter[]>();
    let wake = (): void => {};
    do {
      await nextTurn(); // lets the callers of the last batch publish again
      const { batch, full } = takeBatch(queue, inFlight, this.#connection.windows.writes.batchBytes);
      inFlight.add(batch);
      void this.#send(topic, batch).then(() => {
        inFlight.delete(batch);
        if (batch.length > 0 || inFlight.size === 0) wake();
      });
      if (full) continue; // Waiting would not make the next batch larger.
      const timer = startTimer(maxDelay, () => wake());
      await new Promise<void>((resolve) => {
        wake = resolve;
      });
      stopTimer(timer);
    } while (queue.length > 0 || inFlight.size > 0);
    this.#topics.delete(topic);
  }

  /** Fails only the events whose headers the cluster would ignore, and not the rest of their batch. */
  async #checkLevel(waiters: Waiter[]): Promise<void> {
    const checks = new Map<string, Promise<void>>(); // by feature
    const refusals = waiters.map(({ event, timeout, finish }) => {
      const requirement = requirementOf(event.headers);
      if (!requirement) return undefined;
      const check = (): Promise<void> =>
        this.#connection.requireLevel(requirement, { kind: "read", timeout, urgent: true });
      return checks.getOrInsertComputed(requirement.feature, check).catch(finish);
    });
    await Promise.all(refusals);
  }

  /**
   * A retry must repeat all events of the request, but only the undecided ones take its results.
   */
  async #send(topic: string, waiters: Waiter[]): Promise<void> {
    if (waiters.some(({ event }) => requirementOf(event.headers))) await this.#checkLevel(waiters);
    const batch = waiters.filter(({ state }) => state === "queued"); // the others have given up
    if (batch.length === 0) return;
    const abandoned = new Abort();
    const onGiveUp = (): void => {
      if (batch.every(({ state }) => state === "done")) abandoned.abort(cancelled());
    };
    for (const waiter of batch) {
      waiter.state = "sent";
      waiter.onGiveUp = onGiveUp;
    }
    let answered = false;
    const record = ({ results }: PublishResponse, uncertain: boolean): void => {
      answered = true;
      const errors = new Map<Waiter, AlmanacError>();
      for (const [i, waiter] of batch.entries()) {
        const result = results[i];
        if (waiter.state === "done") continue;
        if (!result) throw new Failure(new UnknownOutcomeError("the response lacks the result of an event"));
        const { error, outcome, partition, handle, position } = result;
        if (error) errors.set(waiter, itemError(error));
        else {
          const due = toDate(position?.dueMs);
          waiter.finish({ outcome: enumName(PublishOutcome, outcome), due, partition, handle: formatHandle(handle) });
        }
      }
      const failures = [...errors.values()].map((error) => new Failure(error)).filter((f) => mayRetry(f, true));
      const retry = failures.find(({ outcome }) => outcome === "unknown") ?? failures[0];
      if (retry) throw retry;
      for (const [waiter, error] of errors) waiter.finish(uncertain ? afterUnknownOutcome(error) : error);
    };
    // The request lasts as long as its most patient caller, but leaves a node that hangs in time
    // for the least patient one, and for those who publish next. The wait in the window does not
    // shorten the attempts, or they would time out in a queue.
    const at = now();
    const timeouts = batch.map(({ timeout, place }) => place.entered + timeout - at);
    const timeout = Math.max(...timeouts, 0);
    const waited = timeout - Math.max(...batch.map(({ place }) => place.deadline - at), 0);
    const firstAttemptTimeout = attemptShare(Math.min(...timeouts, this.#connection.timeout));
    const request = { topic, events: batch.map(({ event }) => event) };
    // A request for several callers belongs to the trace of none of them.
    const traceparent = batch.length === 1 ? batch[0]?.event.traceparent : "";
    const policy = { kind: "write", timeout, waited, firstAttemptTimeout, signal: abandoned } as const;
    try {
      await withTraceparent(traceparent, () => this.#connection.call(Events.method.publish, request, policy, record));
    } catch (thrown) {
      const error = thrown instanceof AlmanacError ? thrown : new UnknownOutcomeError(`${thrown}`, thrown);
      const halves = answered ? undefined : splitRejected(batch, error);
      for (const waiter of batch) {
        if (!halves) waiter.finish(error);
        else if (waiter.state === "sent") waiter.state = "queued";
      }
      for (const half of halves ?? []) await this.#send(topic, half);
    }
  }
}

/** Removes the next batch from a queue. It skips lanes with an undecided event in flight. */
function takeBatch(queue: Waiter[], inFlight: Set<Waiter[]>, maxBytes: number): { batch: Waiter[]; full: boolean } {
  const busy = new Set<string>();
  for (const sent of inFlight) {
    for (const { state, lane } of sent) if (state !== "done") busy.add(lane);
  }
  const batch: Waiter[] = [];
  let kept = 0;
  let bytes = 0;
  let full = false;
  let capped = false;
  // A key has one batch in flight, so stopping its events at maxBytes would only add round trips.
  const keys = new Set<string>();
  for (const waiter of queue) {
    if (waiter.state === "done") continue;
    const blocked = waiter.lane !== "" && busy.has(waiter.lane);
    const skip: boolean = full || blocked || (capped && !keys.has(waiter.lane));
    if (!skip && queue.length > 1) bytes += maxEncodedSize(waiter.event);
    full ||= !skip && !fitsBatch(batch.length + 1, bytes);
    if (skip || full) {
      queue[kept++] = waiter;
      continue;
    }
    batch.push(waiter);
    if (waiter.event.orderingKey.length > 0) keys.add(waiter.lane);
    capped = bytes >= maxBytes;
  }
  queue.length = kept;
  return { batch, full: full || (capped && kept > 0) };
}

/** Avoids encoding each event twice. The constants cover tags, numbers and the trace context. */
function maxEncodedSize({ payload, orderingKey, messageId, onlyIf, headers }: NewEvent): number {
  const text = `${messageId}${onlyIf?.text}${onlyIf?.keyspace}${headers.map(({ name }) => name)}`;
  const bytes = headers.reduce((sum, { value }) => sum + value.length + 16, payload.length + orderingKey.length);
  return Buffer.byteLength(text) + bytes + 160;
}
