import type { DescMethod } from "@bufbuild/protobuf";
import { Events } from "../gen/almanac/v1/events_pb.js";
import { KV } from "../gen/almanac/v1/kv_pb.js";
import { Records } from "../gen/almanac/v1/records_pb.js";
import { Schedules } from "../gen/almanac/v1/schedules_pb.js";
import { Transactions } from "../gen/almanac/v1/transactions_pb.js";
import { Window } from "./window.js";

/**
 * The windows of a client. Calls that wait on purpose, that a worker needs to keep its jobs, or that
 * administer the cluster have none.
 */
export class Windows {
  readonly reads = new Window();
  readonly writes = new Window();
  readonly #byMethod = new Map<DescMethod, Window>([
    [KV.method.get, this.reads],
    [Transactions.method.begin, this.reads],
    [Events.method.get, this.reads],
    [Records.method.describe, this.reads],
    [Schedules.method.get, this.reads],
    [KV.method.put, this.writes],
    [KV.method.delete, this.writes],
    [KV.method.txn, this.writes],
    [Transactions.method.commit, this.writes],
    [Events.method.publish, this.writes],
    [Events.method.cancel, this.writes],
    [Events.method.reschedule, this.writes],
    [Records.method.signal, this.writes],
    [Schedules.method.put, this.writes],
    [Schedules.method.setPaused, this.writes],
    [Schedules.method.delete, this.writes],
  ]);

  of(method: DescMethod): Window | undefined {
    return this.#byMethod.get(method);
  }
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
