import type { Feed } from "./feed.js";
import type { Polled } from "./poller.js";

/**
 * Orders a worker's polls by start-time fair queueing. A node fills a poll from its first sources, so
 * each poll begins with the source that has received the fewest jobs for its weight. The shares are
 * exact up to the size of one poll.
 */
export class FairOrder<T> {
  /** The order of the next poll. */
  readonly feeds: Feed<T>[];
  /** How far each source is ahead of its share, in jobs divided by its weight. The smallest lead is 0. */
  readonly #leads = new Map<Feed<T>, number>();

  constructor(feeds: readonly Feed<T>[]) {
    this.feeds = [...feeds];
  }

  /** Takes the result of a poll, in the poll's order. */
  notePoll(polled: readonly Polled<T>[]): void {
    const last = polled.findLastIndex(({ events }) => events.length > 0);
    if (last < 0) return;
    for (const { feed, events } of polled) {
      const cost = events.length / (feed.source.weight ?? 1);
      this.#leads.set(feed, Math.min(this.#leadOf(feed) + cost, Number.MAX_VALUE));
    }
    // The node has passed the earlier sources because they had no more jobs. They, and those that the
    // poll has omitted, catch up with the others, so that an idle source saves no credit.
    const smallest = Math.min(...polled.slice(last).map(({ feed }) => this.#leadOf(feed)));
    for (const feed of this.feeds) this.#leads.set(feed, Math.max(this.#leadOf(feed) - smallest, 0));
    this.feeds.sort((a, b) => this.#leadOf(a) - this.#leadOf(b));
  }

  #leadOf(feed: Feed<T>): number {
    return this.#leads.get(feed) ?? 0;
  }
}
