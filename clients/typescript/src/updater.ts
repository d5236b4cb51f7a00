import { Batcher } from "./batch.js";
import type { Policy } from "./call.js";
import type { Connection } from "./connection.js";
import { AlmanacError, itemError } from "./errors.js";
import type { Error as ItemError } from "./gen/almanac/v1/error_pb.js";
import { AckOutcome, type Delivery, type DeliveryAction, Events } from "./gen/almanac/v1/events_pb.js";
import { type JobRecord, type RecordAction, RecordOutcome, Records } from "./gen/almanac/v1/records_pb.js";
import type { Rotation } from "./rotation.js";

export interface Update {
  readonly action: DeliveryAction;
  readonly durationMs?: bigint;
  readonly error?: string;
}

/** A write to a job's record. */
export interface RecordChange {
  readonly action: RecordAction;
  readonly name?: string;
  readonly value?: Uint8Array | undefined;
  readonly durationMs?: bigint | undefined;
  readonly awaited?: string[];
}

/** What ends a delivery. */
export type Answer = Update | { readonly record: RecordChange };

/** Covers the tags and the numbers of an item. */
const itemOverhead = 32;
const minAttemptTimeout = 500;
export const maxCallTimeout = 30_000;

/** Makes the calls for a worker's deliveries. Concurrent jobs share their requests. */
export class Updater {
  /** A worker fails over on its own, because a node may have lost only its topic's leaders. */
  readonly nodes: Rotation;
  /**
   * Repeats the updates that have failed on their own. Their range may be unavailable, so they must
   * neither delay other jobs' updates, nor move the worker's polls.
   */
  readonly elsewhere: Updater;
  /** The group's ack deadline, as of the latest call. */
  #ackDeadline = 0;

  readonly #updates = new Batcher((updates: (Update & { id: string })[]) =>
    this.#call(async (policy) => {
      const request = { topic: this.topic, group: this.group, updates };
      return (await this.connection.call(Events.method.updateDeliveries, request, policy)).results;
    }),
  );

  readonly #writes = new Batcher((writes: (RecordChange & { deliveryId: string })[]) =>
    this.#call(async (policy) => {
      const request = { topic: this.topic, group: this.group, writes };
      return (await this.connection.call(Records.method.write, request, policy)).results;
    }),
  );

  readonly #loads = new Batcher((deliveries: Delivery[]) =>
    this.#call(async (policy) => {
      const events = deliveries.map(({ partition, position }) => ({ partition, handle: position }));
      const request = { topic: this.topic, group: this.group, events };
      const { records } = await this.connection.call(Records.method.load, request, { ...policy, kind: "read" });
      const results: { record: JobRecord; error?: undefined }[] = [];
      for (const record of records) results[record.index] = { record };
      return results;
    }),
  );

  constructor(
    readonly connection: Connection,
    readonly topic: string,
    readonly group: string,
    retriesOnly = false,
  ) {
    this.nodes = connection.nodes.fork();
    this.elsewhere = retriesOnly ? this : new Updater(connection, topic, group, true);
  }

  async send({ id, deadlineMs }: Delivery, update: Update): Promise<AckOutcome> {
    this.#ackDeadline = Number(deadlineMs);
    const bytes = Buffer.byteLength(update.error ?? "") + id.length + itemOverhead;
    const result = await this.#updates.add({ id, ...update }, bytes);
    if (result?.error) throw itemError(result.error);
    if (result?.outcome === AckOutcome.WINDOW_FULL) {
      throw new AlmanacError("busy", "the group has reached its limit of retries or of acks out of order");
    }
    return result?.outcome ?? AckOutcome.UNSPECIFIED;
  }

  async write({ id, deadlineMs }: Delivery, change: RecordChange): Promise<RecordOutcome> {
    this.#ackDeadline = Number(deadlineMs);
    const names = change.name ?? change.awaited?.join() ?? "";
    const bytes = (change.value?.length ?? 0) + Buffer.byteLength(names) + id.length + itemOverhead;
    const result = await this.#writes.add({ deliveryId: id, ...change }, bytes);
    if (result?.error) throw itemError(result.error);
    return result?.outcome ?? RecordOutcome.UNSPECIFIED;
  }

  /** Returns undefined if the node has omitted the record. */
  async load(delivery: Delivery): Promise<JobRecord | undefined> {
    this.#ackDeadline = Number(delivery.deadlineMs);
    return (await this.#loads.add(delivery, itemOverhead))?.record;
  }

  async #call<T extends { error?: ItemError | undefined }>(send: (policy: Policy) => Promise<T[]>): Promise<T[]> {
    // If a node hangs, an update must reach another one well before the job's deadline.
    const timeout = Math.min(Math.max(this.#ackDeadline, 1000), maxCallTimeout);
    const share = this.elsewhere === this ? 1 / 3 : 1 / 6; // A repeat allows for a slow commit.
    const firstAttemptTimeout = Math.max(timeout * share, minAttemptTimeout);
    const policy = { kind: "idempotent", patient: true, timeout, firstAttemptTimeout, nodes: this.nodes } as const;
    const endpoint = this.nodes.current;
    try {
      const results = await send(policy);
      if (results.some(({ error }) => error)) this.elsewhere.nodes.failOver(endpoint);
      return results;
    } catch (error) {
      this.elsewhere.nodes.failOver(endpoint);
      throw error;
    }
  }
}
