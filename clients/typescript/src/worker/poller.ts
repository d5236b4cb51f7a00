import { hasReason, itemError } from "../core/errors.js";
import { type Delivery, Events } from "../gen/almanac/v1/events_pb.js";
import type { Policy } from "../transport/call.js";
import type { Connection } from "../transport/connection.js";
import type { Rotation } from "../transport/rotation.js";
import type { Feed } from "./feed.js";

// Aborting a poll would strand the events of a response that is in transit, until their deadline.
// Polls are therefore short enough for a stop to wait for them.
export const pollWait = 1000;
export const maxPollEvents = 1000;
export const maxSources = 10_000;
const pollTimeout = 15_000; // in addition to the wait; each attempt gets a third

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

  constructor(connection: Connection, nodes: Rotation, member: string, stopping: AbortSignal) {
    this.#connection = connection;
    this.#nodes = nodes;
    this.#member = member;
    this.#stopping = stopping;
  }

  /** Returns a result for each source. It never throws. */
  async poll(feeds: Feed<T>[], max: number, wait: number): Promise<Polled<T>[]> {
    try {
      return await this.#receiveAny(feeds, max, wait);
    } catch (error) {
      return feeds.map((feed) => ({ feed, events: [], error }));
    }
  }

  async #receiveAny(feeds: Feed<T>[], max: number, wait: number): Promise<Polled<T>[]> {
    const endpoint = this.#nodes.current;
    const request = { sources: feeds.map(encodeSource), max, waitMs: BigInt(wait), member: this.#member };
    const { results } = await this.#connection.call(Events.method.receiveAny, request, this.#policy(wait));
    const polled = feeds.map((feed): Polled<T> => ({ feed, events: [] }));
    for (const { index, events, error } of results) {
      polled[index] = { feed: feeds[index] as Feed<T>, events, error: error && itemError(error) };
    }
    if (polled.some(({ error }) => hasReason(error, "unavailable", "busy"))) this.#nodes.failOver(endpoint);
    return polled;
  }

  #policy(wait: number): Policy {
    return {
      kind: "read",
      patient: true,
      timeout: pollTimeout,
      wait,
      stopping: this.#stopping,
      nodes: this.#nodes,
      awaitsResponse: true,
    };
  }
}

function encodeSource<T>({ source, groupExists }: Feed<T>): { topic: string; group: string; mustExist: boolean } {
  return { topic: source.topic, group: source.group, mustExist: groupExists };
}
