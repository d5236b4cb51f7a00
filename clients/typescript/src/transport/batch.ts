import { nextTurn } from "../core/clock.js";
import { hasReason } from "../core/errors.js";

const maxItems = 1000;
/** By default, nginx rejects a request of more than 1 MiB. */
const maxBytes = 512 * 1024;

/** Reports whether a batch may grow to this size. A single item is always sent. */
export function fitsBatch(items: number, bytes: number): boolean {
  return items === 1 || (items <= maxItems && bytes <= maxBytes);
}

/**
 * Returns the halves in which to send a failed batch again, so that no caller fails because of
 * another. That requires a definite rejection, which one item or the batch's size may have caused.
 */
export function splitRejected<T>(batch: T[], error: unknown): T[][] | undefined {
  if (batch.length < 2 || !hasReason(error, "invalid_argument", "too_large", "permission_denied", "not_found")) return;
  const half = batch.length >> 1;
  return [batch.slice(0, half), batch.slice(half)];
}

/** Sends the items of one turn of the event loop together. No batch waits for an earlier one. */
export class Batcher<Item, Result> {
  readonly #send: (items: Item[]) => Promise<(Result | undefined)[]>;
  #next: { entries: Entry<Item, Result>[]; bytes: number } | undefined;

  /** `send` returns the results in the order of the items. */
  constructor(send: (items: Item[]) => Promise<(Result | undefined)[]>) {
    this.#send = send;
  }

  add(item: Item, bytes: number): Promise<Result | undefined> {
    if (!this.#next || !fitsBatch(this.#next.entries.length + 1, this.#next.bytes + bytes)) {
      const batch = { entries: [], bytes: 0 };
      this.#next = batch;
      void nextTurn().then(() => {
        if (this.#next === batch) this.#next = undefined;
        return this.#flush(batch.entries);
      });
    }
    this.#next.bytes += bytes;
    const { entries } = this.#next;
    return new Promise((resolve, reject) => entries.push({ item, resolve, reject }));
  }

  async #flush(entries: Entry<Item, Result>[]): Promise<void> {
    try {
      const results = await this.#send(entries.map(({ item }) => item));
      for (const [i, { resolve }] of entries.entries()) resolve(results[i]);
    } catch (error) {
      const halves = splitRejected(entries, error);
      if (halves) for (const half of halves) void this.#flush(half);
      else for (const { reject } of entries) reject(error);
    }
  }
}

interface Entry<Item, Result> {
  readonly item: Item;
  resolve(result: Result | undefined): void;
  reject(error: unknown): void;
}
