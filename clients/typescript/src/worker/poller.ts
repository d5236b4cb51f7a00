import { now } from "../core/clock.js";
import { hasReason, itemError } from "../core/errors.js";
import { warnOnce } from "../core/warnings.js";
import { type Delivery, Events } from "../gen/almanac/v1/events_pb.js";
import type { Policy } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";
import type { Rotation } from "../transport/rotation.js";
import type { Feed } from "./feed.js";

// Aborting a poll would strand the events of a response that is in transit, until their deadline.
// Polls are therefore short enough for a stop to wait for them.
export const pollWait = 1000;
export const maxPollEvents = 1000;
const pollTimeout = 15_000; // in addition to the wait; each attempt gets a third
/** How often a worker checks whether its node has been upgraded. */
const upgradeCheckInterval = 1000;

/** What a poll has found for one source. */
export interface Polled<T> {
  readonly feed: Feed<T>;
  readonly events: Delivery[];
  readonly error?: unknown;
}

/** Sends a worker's polls, one at a time. The node chooses among the sources. */
export class Poller<T> {
  readonly #connection: Connection;
  readonly #nodes: Rotation;
  readonly #member: string;
  readonly #stopping: AbortSignal;
  #fallbackUntil = 0;
  /** The source that the fallback asks next, unless it starts again at the first. */
  #fallbackNext: Feed<T> | undefined;

  constructor(connection: Connection, nodes: Rotation, member: string, stopping: AbortSignal) {
    this.#connection = connection;
    this.#nodes = nodes;
    this.#member = member;
    this.#stopping = stopping;
  }

  /** Returns a result for each source that it has asked. It never throws. */
  async poll(feeds: Feed<T>[], max: number, wait: number): Promise<Polled<T>[]> {
    if (now() >= this.#fallbackUntil) {
      try {
        return await this.#receiveAny(feeds, max, wait);
      } catch (error) {
        if (!hasReason(error, "unimplemented")) return feeds.map((feed) => ({ feed, events: [], error }));
        this.#fallbackUntil = now() + upgradeCheckInterval;
      }
    }
    return [await this.#receiveNext(feeds, max, wait)];
  }

  async #receiveAny(feeds: Feed<T>[], max: number, wait: number): Promise<Polled<T>[]> {
    const endpoint = this.#nodes.current;
    const request = { sources: feeds.map(encodeSource), max, waitMs: BigInt(wait), member: this.#member };
    const { results } = await this.#connection.call(Events.method.receiveAny, request, this.#policy(wait, false));
    const polled = feeds.map((feed): Polled<T> => ({ feed, events: [] }));
    for (const { index, events, error } of results) {
      polled[index] = { feed: feeds[index] as Feed<T>, events, error: error && itemError(error) };
    }
    if (polled.some(({ error }) => hasReason(error, "unavailable", "busy"))) this.#nodes.failOver(endpoint);
    return polled;
  }

  /** Nodes up to 0.2.0 poll one group per request, so the sources are asked in order until the slots are full. */
  async #receiveNext(feeds: Feed<T>[], max: number, maxWait: number): Promise<Polled<T>> {
    const feed = feeds.find((feed) => feed === this.#fallbackNext) ?? (feeds[0] as Feed<T>);
    this.#fallbackNext = feeds[feeds.indexOf(feed) + 1];
    const othersWait = feeds.length > 1;
    const wait = othersWait ? 0 : maxWait;
    const request = { max, waitMs: BigInt(wait), member: this.#member, ...encodeSource(feed) };
    try {
      const { events } = await this.#connection.call(Events.method.receive, request, this.#policy(wait, othersWait));
      if (othersWait) warnOnce("a worker with several queues is slow on nodes up to 0.2.0; upgrade the nodes");
      if (events.length === max) this.#fallbackNext = undefined;
      return { feed, events };
    } catch (error) {
      return { feed, events: [], error };
    }
  }

  #policy(wait: number, callerRetries: boolean): Policy {
    return {
      kind: "read",
      patient: true,
      timeout: pollTimeout,
      wait,
      stopping: this.#stopping,
      nodes: this.#nodes,
      awaitsResponse: true,
      callerRetries,
    };
  }
}

function encodeSource<T>({ source, groupExists }: Feed<T>): { topic: string; group: string; mustExist: boolean } {
  return { topic: source.topic, group: source.group, mustExist: groupExists };
}
