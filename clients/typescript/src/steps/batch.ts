import { randomBytes } from "node:crypto";
import { AlmanacError, invalid } from "../core/errors.js";
import { decodeStored } from "../core/stored.js";
import { encodeKey } from "../core/values.js";
import type { NewEvent } from "../events/events.js";
import { endStatus, type FailedStatus, JobError } from "../events/records.js";
import { type JobRecord, Records } from "../gen/almanac/v1/records_pb.js";
import type { Transaction } from "../transactions/transaction.js";
import type { AwaitedChildren, HeldJob } from "./held-job.js";

// Publishes and reads a batch of child jobs.

/** A job that `runAll` publishes. It gets a generated ID. */
export type Child = Omit<NewEvent, "id" | "replace" | "unique">;

export interface Children {
  readonly topic: string;
  readonly group: string;
  readonly events: Child[];
  /** Creates the topic. */
  readonly prepare: () => Promise<void>;
}

/** Identifies published children. */
export interface Batch extends Pick<Children, "topic" | "group"> {
  readonly idPrefix: string;
  /** The ordering key of each child, in base64. */
  readonly keys: string[];
}

export type ChildOutcome =
  | { status: "succeeded"; result: unknown }
  | { status: "too_large" }
  | { status: FailedStatus; error: string; expired: boolean };

const maxChildren = 1000;
const minCheckDelay = 100;
const maxCheckDelay = 60_000;
const maxAwaitedChildren = 16;

/** Returns the delay until a parent checks children again that it has published `age` ms ago. */
export function checkDelay(age: number): number {
  return Math.min(Math.max(Math.round(age / 2), minCheckDelay), maxCheckDelay);
}

export function checkBatch(events: NewEvent[]): void {
  if (events.length > maxChildren) {
    throw invalid(`runAll takes ${maxChildren} children, but got ${events.length}`);
  }
  if (events.some(({ unique }) => unique !== undefined)) {
    throw invalid("a child of runAll cannot be unique, because runAll generates its id", "remove the option unique");
  }
  if (events.some(({ id }) => id !== undefined)) {
    throw invalid("a child of runAll must have no id, because runAll generates one");
  }
}

export function publishBatch(tx: Transaction, topic: string, events: Child[]): Pick<Batch, "idPrefix" | "keys"> {
  const idPrefix = randomBytes(16).toString("hex");
  for (const [i, { payload, ...options }] of events.entries()) {
    tx.publish(topic, payload, { ...options, id: `${idPrefix}-${i}` });
  }
  return { idPrefix, keys: events.map(({ key = "" }) => Buffer.from(encodeKey(key)).toString("base64")) };
}

export function childRef({ idPrefix, keys }: Batch, index: number): { messageId: string; orderingKey: Uint8Array } {
  return { messageId: `${idPrefix}-${index}`, orderingKey: Buffer.from(keys[index] ?? "", "base64") };
}

/** Names the children whose ends should wake their parent. The last ones tend to end last. */
export function awaitedChildren(batch: Batch, unfinished: number[]): AwaitedChildren {
  const events = unfinished.slice(-maxAwaitedChildren).map((index) => childRef(batch, index));
  return { topic: batch.topic, group: batch.group, events };
}

/**
 * Returns the records of the children that have ended, at their indexes, and the indexes of the others.
 * A cancelled child has not ended while its handler may still be running.
 */
export async function readBatch(
  job: HeldJob,
  batch: Batch,
  indexes: number[],
): Promise<{ ended: JobRecord[]; unfinished: number[] }> {
  const { topic, group } = batch;
  const policy = { kind: "read", patient: true, signal: job.abort.signal } as const;
  const ended: JobRecord[] = [];
  let unfinished = indexes;
  while (unfinished.length > 0) {
    const events = unfinished.map((i) => childRef(batch, i));
    const { records, incomplete } = await job.whileHeld(({ connection }) =>
      connection.call(Records.method.await, { topic, group, events, waitMs: 0n, awaitAttempts: true }, policy),
    );
    for (const record of records) ended[unfinished[record.index] as number] = record;
    unfinished = unfinished.filter((i) => !ended[i]);
    if (!incomplete) break;
  }
  return { ended, unfinished };
}

export function childOutcome(record: JobRecord): ChildOutcome {
  const status = endStatus(record);
  if (status === "succeeded") return { status, result: decodeStored(record.result) };
  return { status, error: record.error, expired: record.expired };
}

export function settle<T>(outcome: ChildOutcome): PromiseSettledResult<T> {
  if (outcome.status === "succeeded") return { status: "fulfilled", value: outcome.result as T };
  const reason =
    outcome.status === "too_large"
      ? new AlmanacError("too_large", "the child has succeeded, but its result is too large for its parent to store")
      : new JobError(outcome.status, outcome.error, outcome.expired);
  return { status: "rejected", reason };
}
