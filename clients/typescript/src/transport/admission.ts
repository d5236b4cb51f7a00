import type { DescMethod } from "@bufbuild/protobuf";
import { Events, type PublishRequest } from "../gen/almanac/v1/events_pb.js";
import { type CommitRequest, KV, type PutRequest } from "../gen/almanac/v1/kv_pb.js";
import { Records } from "../gen/almanac/v1/records_pb.js";
import { Schedules } from "../gen/almanac/v1/schedules_pb.js";
import { Transactions } from "../gen/almanac/v1/transactions_pb.js";
import { Window } from "./window.js";

/**
 * Calls that wait on purpose, that a worker needs to keep its jobs, or that administer the cluster
 * take no place in a window.
 */
const windowed = new Set<DescMethod>([
  KV.method.get,
  KV.method.put,
  KV.method.delete,
  KV.method.txn,
  Transactions.method.begin,
  Transactions.method.commit,
  Events.method.get,
  Events.method.publish,
  Events.method.cancel,
  Events.method.reschedule,
  Records.method.describe,
  Records.method.signal,
  Schedules.method.get,
  Schedules.method.put,
  Schedules.method.setPaused,
  Schedules.method.delete,
]);

/** The windows of a client. */
export class Windows {
  readonly reads = new Window();
  readonly writes = new Window();

  of(method: DescMethod, onlyReads: boolean): Window | undefined {
    if (!windowed.has(method)) return undefined;
    return onlyReads ? this.reads : this.writes;
  }
}

/** These share a kind, so that the writes of a key stay in order. */
const keyWrites = new Set<DescMethod>([KV.method.put, KV.method.delete, KV.method.txn]);

/** Returns a text that is equal for requests that probably wait for the same thing. */
export function kindOf(method: DescMethod, request: object): string {
  const { topic, keyspace, items } = request as Partial<
    Pick<PublishRequest, "topic"> & Pick<PutRequest, "keyspace"> & Pick<CommitRequest, "items">
  >;
  if (keyWrites.has(method)) return `write ${keyspace ?? ""}`;
  const publish = items?.map(({ item }) => item).find((item) => item.case === "publish");
  return `${method.parent.name}.${method.name} ${topic ?? keyspace ?? publish?.value.topic ?? ""}`;
}

/** Estimates the size of a request, which can be encoded only once it has its request ID. */
export function estimateSize(value: unknown): number {
  if (typeof value === "string" || value instanceof Uint8Array) return value.length;
  if (typeof value !== "object" || value === null) return 0;
  let size = 0;
  if (Array.isArray(value)) for (const item of value) size += estimateSize(item);
  else for (const name in value) size += estimateSize(value[name as keyof object]);
  return size;
}
