import { sleep, startTimer } from "./abort.js";
import { fitsBatch, splitRejected } from "./batch.js";
import type { Connection } from "./connection.js";
import { AlmanacError, itemError } from "./errors.js";
import { AckOutcome, type Delivery, DeliveryAction, Events, type Settled } from "./gen/almanac/v1/events_pb.js";
import { backoff, isOutage } from "./retry.js";
import { enumName } from "./values.js";

export interface Update {
  readonly action: DeliveryAction;
  readonly durationMs?: bigint;
  readonly error?: string;
}

type BatchItem = Update & { readonly id: string };

const minAttemptTimeout = 500;
const maxCallTimeout = 30_000;
const maxExtensionInterval = 10_000;

/** Sends the updates of one turn of the event loop in one request. */
export class Updater {
  #batch: { updates: BatchItem[]; bytes: number; results: Promise<(Settled | Error)[]> } | undefined;

  constructor(
    readonly connection: Connection,
    readonly topic: string,
    readonly group: string,
  ) {}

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
    await new Promise(setImmediate);
    if (this.#batch?.updates === updates) this.#batch = undefined;
    const request = { topic: this.topic, group: this.group, updates };
    // If a node hangs, an update must reach another one well before the job's deadline.
    const timeout = Math.min(Math.max(ackDeadline, 1000), maxCallTimeout);
    const firstAttemptTimeout = Math.max(timeout / 6, minAttemptTimeout);
    const policy = { kind: "idempotent", patient: true, timeout, firstAttemptTimeout } as const;
    try {
      return (await this.connection.call(Events.method.updateDeliveries, request, policy)).results;
    } catch (error) {
      const halves = splitRejected(updates, error);
      if (!halves) return updates.map(() => error as Error);
      return (await Promise.all(halves.map((half) => this.#flush(half, ackDeadline)))).flat();
    }
  }
}

/** Keeps a delivery by extending its ack deadline, until its result has been reported. */
export class Lease {
  /** Aborts when the job is lost. */
  readonly abort = new AbortController();
  readonly #updater: Updater;
  readonly #delivery: Delivery;
  readonly #duration: number;
  readonly #interval: number;
  readonly #extender: NodeJS.Timeout;
  #expiry: NodeJS.Timeout;
  #confirmedAt = performance.now();
  #state: "running" | "reporting" | "ended" = "running";

  constructor(updater: Updater, delivery: Delivery) {
    this.#updater = updater;
    this.#delivery = delivery;
    this.#duration = Number(delivery.deadlineMs);
    this.#interval = Math.min(this.#duration / 3, maxExtensionInterval);
    this.#extender = setInterval(() => this.#extend(), this.#interval);
    this.#expiry = this.#startExpiry();
  }

  /**
   * Reports the result. It retries while the worker may still hold the job, or until it must stop.
   */
  async report(update: Update, stopping: AbortSignal): Promise<void> {
    this.#state = "reporting";
    const stopLimit = performance.now() + maxCallTimeout;
    await this.#deliver(update, () =>
      Math.min(this.#confirmedAt + this.#duration, stopping.aborted ? stopLimit : Infinity),
    );
  }

  end(): void {
    this.#state = "ended";
    clearInterval(this.#extender);
    clearTimeout(this.#expiry);
  }

  /**
   * A lost job is still extended, because a cancelled job keeps its ordering key only that long.
   */
  async #extend(): Promise<void> {
    const sentAt = performance.now();
    const update = { action: DeliveryAction.EXTEND, durationMs: this.#delivery.deadlineMs };
    // After a failure, this extension retries only until the next one begins.
    const outcome = await this.#deliver(update, () => sentAt + this.#interval).catch(() => undefined);
    if (outcome === undefined || this.#state === "ended") return;
    if (outcome !== AckOutcome.EXTENDED) {
      this.#lose(`the cluster did not extend its deadline (${enumName(AckOutcome, outcome)})`);
    } else if (sentAt > this.#confirmedAt) {
      this.#confirmedAt = sentAt;
      clearTimeout(this.#expiry);
      this.#expiry = this.#startExpiry();
    }
  }

  /**
   * Retries an update that has failed on its own, which the retries of its request do not cover.
   */
  async #deliver(update: Update, retryUntil: () => number): Promise<AckOutcome> {
    for (let retries = 0; ; retries++) {
      try {
        return await this.#updater.send(this.#delivery.id, update, this.#duration);
      } catch (error) {
        if (!isOutage(error) || this.#state === "ended" || performance.now() > retryUntil()) throw error;
      }
      await sleep(backoff(retries));
    }
  }

  #startExpiry(): NodeJS.Timeout {
    const left = this.#confirmedAt + this.#duration - performance.now();
    return startTimer(left, () => this.#lose("its deadline passed before the cluster confirmed an extension"));
  }

  #lose(why: string): void {
    if (this.#state === "running") this.abort.abort(new AlmanacError("job_lost", `the job was lost: ${why}`));
  }
}
