import { fitsBatch, splitRejected } from "./batch.js";
import { nextTurn } from "./clock.js";
import type { Connection } from "./connection.js";
import { AlmanacError, itemError } from "./errors.js";
import { AckOutcome, type DeliveryAction, Events, type Settled } from "./gen/almanac/v1/events_pb.js";
import type { Rotation } from "./rotation.js";

export interface Update {
  readonly action: DeliveryAction;
  readonly durationMs?: bigint;
  readonly error?: string;
}

type BatchItem = Update & { readonly id: string };

const minAttemptTimeout = 500;
export const maxCallTimeout = 30_000;

/** Sends the updates of one turn of the event loop in one request. */
export class Updater {
  /** A worker fails over on its own, because a node may have lost only its topic's leaders. */
  readonly nodes: Rotation;
  /**
   * Repeats the updates that have failed on their own. Their range may be unavailable, so they must
   * neither delay other jobs' updates, nor move the worker's polls.
   */
  readonly elsewhere: Updater;
  #batch: { updates: BatchItem[]; bytes: number; results: Promise<(Settled | Error)[]> } | undefined;

  constructor(
    readonly connection: Connection,
    readonly topic: string,
    readonly group: string,
    retriesOnly = false,
  ) {
    this.nodes = connection.nodes.fork();
    this.elsewhere = retriesOnly ? this : new Updater(connection, topic, group, true);
  }

  async send(id: string, update: Update, ackDeadline: number): Promise<AckOutcome> {
    const bytes = Buffer.byteLength(update.error ?? "") + id.length + 32; // includes tags and numbers
    if (!this.#batch || !fitsBatch(this.#batch.updates.length + 1, this.#batch.bytes + bytes)) {
      const updates: BatchItem[] = [];
      this.#batch = { updates, bytes: 0, results: this.#flush(updates, ackDeadline) };
    }
    this.#batch.bytes += bytes;
    const index = this.#batch.updates.push({ id, ...update }) - 1;
    const result = (await this.#batch.results)[index];
    if (result && !("outcome" in result)) throw result;
    if (result?.error) throw itemError(result.error);
    if (result?.outcome === AckOutcome.WINDOW_FULL) {
      throw new AlmanacError("busy", "the group has reached its limit of retries or of acks out of order");
    }
    return result?.outcome ?? AckOutcome.UNSPECIFIED;
  }

  async #flush(updates: BatchItem[], ackDeadline: number): Promise<(Settled | Error)[]> {
    await nextTurn();
    if (this.#batch?.updates === updates) this.#batch = undefined;
    const request = { topic: this.topic, group: this.group, updates };
    // If a node hangs, an update must reach another one well before the job's deadline.
    const timeout = Math.min(Math.max(ackDeadline, 1000), maxCallTimeout);
    const share = this.elsewhere === this ? 1 / 3 : 1 / 6; // A repeat allows for a slow commit.
    const firstAttemptTimeout = Math.max(timeout * share, minAttemptTimeout);
    const policy = { kind: "idempotent", patient: true, timeout, firstAttemptTimeout, nodes: this.nodes } as const;
    const endpoint = this.nodes.current;
    try {
      const { results } = await this.connection.call(Events.method.updateDeliveries, request, policy);
      if (results.some(({ error }) => error)) this.elsewhere.nodes.failOver(endpoint);
      return results;
    } catch (error) {
      this.elsewhere.nodes.failOver(endpoint);
      const halves = splitRejected(updates, error);
      if (!halves) return updates.map(() => error as Error);
      return (await Promise.all(halves.map((half) => this.#flush(half, ackDeadline)))).flat();
    }
  }
}
