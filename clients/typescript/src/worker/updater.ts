import { AlmanacError, itemError } from "../core/errors.js";
import { AckOutcome, type Delivery, DeliveryAction, Events, type Settled } from "../gen/almanac/v1/events_pb.js";
import { type JobRecord, RecordOutcome, Records } from "../gen/almanac/v1/records_pb.js";
import type { RecordChange } from "../steps/held-job.js";
import { Batcher } from "../transport/batch.js";
import type { Policy } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";
import type { Rotation } from "../transport/rotation.js";
import { ResendLimit } from "./resend-limit.js";

export interface Update {
  readonly action: DeliveryAction;
  readonly durationMs?: bigint;
  readonly error?: string;
  /** With GIVE_UP: the handler has not given up, so the dead job blocks its key in an ordered group. */
  readonly exhausted?: boolean;
}

/** What ends a delivery. The worker reports `warning` if the write has the outcome DONE. */
export type Answer = Update | { readonly record: RecordChange; readonly warning?: Error | undefined };

type UpdateBatcher = Batcher<Update & { id: string }, Settled>;

/** Covers the tags and the numbers of an item. */
const itemOverhead = 32;
/** Bounds the connections that the extensions of a topic with many partitions need. */
const extensionBatchers = 16;
const minAttemptTimeout = 500;
export const maxCallTimeout = 30_000;

/** Makes the calls for a worker's deliveries. Concurrent jobs share their requests. */
export class Updater {
  readonly resendLimit: ResendLimit;
  readonly #fallbacks: Map<number, Updater>;
  /** The part of the ack deadline for which a first attempt waits. */
  readonly #share: number;
  /** The group's ack deadline, as of the latest call. */
  #ackDeadline = 0;

  /** Extensions are batched by partition, because a response waits for its slowest range. */
  readonly #updates = new Map<number | "answers", UpdateBatcher>();

  readonly #writes = new Batcher(async (writes: (RecordChange & { deliveryId: string })[]) => {
    const request = { topic: this.topic, group: this.group, writes };
    return (await this.connection.call(Records.method.write, request, this.#policy())).results;
  });

  readonly #loads = new Batcher((deliveries: Delivery[]) => this.#loadAll(deliveries, false));
  readonly #summaries = new Batcher((deliveries: Delivery[]) => this.#loadAll(deliveries, true));

  constructor(
    readonly connection: Connection,
    readonly topic: string,
    readonly group: string,
    readonly nodes: Rotation,
    parent?: Updater,
  ) {
    this.resendLimit = parent?.resendLimit ?? new ResendLimit();
    this.#fallbacks = parent ? parent.#fallbacks : new Map();
    this.#share = parent ? 1 / 3 : 1 / 6; // A repeat allows for a slow commit.
  }

  /**
   * Returns the updater for the jobs of a partition after one of their calls has failed. Their range
   * may be unavailable, so they must neither delay nor move any other calls.
   */
  fallback(partition: number): Updater {
    const updater =
      this.#fallbacks.get(partition) ?? new Updater(this.connection, this.topic, this.group, this.nodes.fork(), this);
    this.#fallbacks.set(partition, updater);
    return updater;
  }

  async send({ id, deadlineMs, partition }: Delivery, update: Update): Promise<AckOutcome> {
    this.#ackDeadline = Number(deadlineMs);
    const bytes = Buffer.byteLength(update.error ?? "") + id.length + itemOverhead;
    const key = update.action === DeliveryAction.EXTEND ? partition % extensionBatchers : "answers";
    const result = await this.#batcherFor(key).add({ id, ...update }, bytes);
    if (result?.error) throw itemError(result.error);
    if (result?.outcome === AckOutcome.WINDOW_FULL) {
      throw new AlmanacError("busy", "the group has reached its limit of retries or of acks out of order");
    }
    return result?.outcome ?? AckOutcome.UNSPECIFIED;
  }

  async write({ id, deadlineMs }: Delivery, change: RecordChange): Promise<RecordOutcome> {
    this.#ackDeadline = Number(deadlineMs);
    const nameBytes = Buffer.byteLength(change.name ?? "");
    const indexBytes = 2 * ((change.restart ?? change.finish)?.signals.length ?? 0);
    const children = change.suspension?.children.flatMap(({ events }) => events) ?? [];
    const childBytes = children.reduce((sum, child) => sum + child.messageId.length + child.orderingKey.length, 0);
    const bytes = (change.value?.length ?? 0) + nameBytes + indexBytes + childBytes + id.length + itemOverhead;
    const result = await this.#writes.add({ deliveryId: id, ...change }, bytes);
    if (result?.error) throw itemError(result.error);
    return result?.outcome ?? RecordOutcome.UNSPECIFIED;
  }

  /** Returns undefined if the node has omitted the record. */
  load(delivery: Delivery, summary: boolean): Promise<JobRecord | undefined> {
    this.#ackDeadline = Number(delivery.deadlineMs);
    return (summary ? this.#summaries : this.#loads).add(delivery, itemOverhead);
  }

  async #loadAll(deliveries: Delivery[], summary: boolean): Promise<JobRecord[]> {
    const events = deliveries.map(({ partition, position }) => ({ partition, handle: position }));
    const request = { topic: this.topic, group: this.group, events, summary };
    const { records } = await this.connection.call(Records.method.load, request, { ...this.#policy(), kind: "read" });
    const results: JobRecord[] = [];
    for (const record of records) results[record.index] = record;
    return results;
  }

  #batcherFor(key: number | "answers"): UpdateBatcher {
    let batcher = this.#updates.get(key);
    batcher ??= new Batcher(async (updates) => {
      const request = { topic: this.topic, group: this.group, updates };
      return (await this.connection.call(Events.method.updateDeliveries, request, this.#policy())).results;
    });
    this.#updates.set(key, batcher);
    return batcher;
  }

  #policy(): Policy {
    // If a node hangs, an update must reach another one well before the job's deadline.
    const timeout = Math.min(Math.max(this.#ackDeadline, 1000), maxCallTimeout);
    const firstAttemptTimeout = Math.max(timeout * this.#share, minAttemptTimeout);
    return { kind: "idempotent", patient: true, timeout, firstAttemptTimeout, nodes: this.nodes };
  }
}
