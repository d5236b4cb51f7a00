import { onAbort, startTimer } from "./abort.js";
import { fitsBatch, splitRejected } from "./batch.js";
import type { CallOptions } from "./call.js";
import type { Connection } from "./connection.js";
import { AlmanacError, cancelled, itemError, UnknownOutcomeError } from "./errors.js";
import { formatHandle, type Published } from "./events.js";
import { Events, type NewEvent, PublishOutcome, type PublishResponse } from "./gen/almanac/v1/events_pb.js";
import { afterUnknownOutcome, Failure, mayRetry } from "./retry.js";
import { activeTraceparent, withTraceparent } from "./trace.js";
import { enumName, millis, toDate } from "./values.js";

/** A caller waits this much longer than its batch, whose error would be more precise. */
const timeoutMargin = 100;

interface Waiter {
  readonly event: NewEvent;
  readonly deadline: number;
  state: "queued" | "sent" | "done";
  finish(result: Published | AlmanacError): void;
}

/**
 * Combines concurrent publishes into batches. A topic has one request in flight, which preserves
 * the order of the calls. The events that arrive meanwhile form the next batch.
 */
export class Publisher {
  readonly #connection: Connection;
  readonly #topics = new Map<string, { queue: Waiter[]; drained: Promise<void> }>();

  constructor(connection: Connection) {
    this.#connection = connection;
  }

  publish(topic: string, event: NewEvent, { signal, timeout }: CallOptions): Promise<Published> {
    return new Promise((resolve, reject) => {
      const ms = millis(timeout ?? this.#connection.timeout);
      if (signal?.aborted) throw cancelled(signal);
      const finish = (result: Published | AlmanacError): void => {
        waiter.state = "done";
        clearTimeout(timer);
        removeListener();
        if (result instanceof AlmanacError) reject(result);
        else resolve(result);
      };
      const giveUp = (error: AlmanacError): void =>
        finish(waiter.state === "sent" ? afterUnknownOutcome(error) : error);
      const waiter: Waiter = { event, deadline: performance.now() + ms, state: "queued", finish };
      const timer = startTimer(ms + timeoutMargin, () =>
        giveUp(new AlmanacError("deadline_exceeded", `the publish to ${topic} did not finish within ${ms} ms`)),
      );
      const removeListener = onAbort(signal, () => giveUp(cancelled(signal)));
      event.traceparent = activeTraceparent();
      this.#queueOf(topic).push(waiter);
    });
  }

  /** Waits for the publishes that have been started. */
  async flush(): Promise<void> {
    await Promise.all([...this.#topics.values()].map(({ drained }) => drained));
  }

  #queueOf(topic: string): Waiter[] {
    const active = this.#topics.get(topic);
    if (active) return active.queue;
    const queue: Waiter[] = [];
    this.#topics.set(topic, { queue, drained: this.#drain(topic, queue) });
    return queue;
  }

  async #drain(topic: string, queue: Waiter[]): Promise<void> {
    do {
      await new Promise(setImmediate); // lets the callers of the last batch publish again
      await this.#send(topic, takeBatch(queue));
    } while (queue.length > 0);
    this.#topics.delete(topic);
  }

  /**
   * A retry must repeat all events of the request, but only the undecided ones take its results.
   */
  async #send(topic: string, waiters: Waiter[]): Promise<void> {
    const batch = waiters.filter(({ state }) => state === "queued"); // the others have given up
    if (batch.length === 0) return;
    for (const waiter of batch) waiter.state = "sent";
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
    const timeout = Math.max(...batch.map(({ deadline }) => deadline - performance.now()), 0);
    const request = { topic, events: batch.map(({ event }) => event) };
    // A request for several callers belongs to the trace of none of them.
    const traceparent = batch.length === 1 ? batch[0]?.event.traceparent : "";
    const policy = { kind: "write", timeout } as const;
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

/** Removes the next batch from a queue. */
function takeBatch(queue: Waiter[]): Waiter[] {
  let count = 0;
  let bytes = 0;
  for (const { event } of queue) {
    bytes += maxEncodedSize(event);
    if (!fitsBatch(count + 1, bytes)) break;
    count++;
  }
  return queue.splice(0, count);
}

/** Avoids encoding each event twice. The constants cover tags, numbers and the trace context. */
function maxEncodedSize({ payload, orderingKey, messageId, onlyIf, headers }: NewEvent): number {
  const text = `${messageId}${onlyIf?.text}${onlyIf?.keyspace}${headers.map(({ name }) => name)}`;
  const bytes = headers.reduce((sum, { value }) => sum + value.length + 16, payload.length + orderingKey.length);
  return Buffer.byteLength(text) + bytes + 160;
}
