import { randomBytes } from "node:crypto";
import { AlmanacError, invalid } from "./errors.js";
import type { NewEvent } from "./events.js";
import { Records } from "./gen/almanac/v1/records_pb.js";
import { type HeldRecord, Waiting } from "./held-record.js";
import type { Lease } from "./lease.js";
import { endStatus, type FailedStatus, JobError } from "./records.js";
import { decodeStored, maxNameBytes, maxValueBytes } from "./stored.js";
import type { Transaction } from "./transaction.js";
import { encodeKey } from "./values.js";

/** A job that `runAll` publishes. It gets a generated ID. */
export type Child = Omit<NewEvent, "id" | "replace">;

export interface Children {
  readonly topic: string;
  readonly group: string;
  readonly events: Iterable<Child>;
  /** Creates the topic. It is part of the step, so that no wait suspends the job meanwhile. */
  readonly prepare?: () => Promise<void>;
}

/** Identifies the children. Each attempt names the topic and group, which a restore may rename. */
interface Manifest {
  readonly originalTopic: string;
  readonly idPrefix: string;
  /** The ordering key of each child, in base64. */
  readonly keys: string[];
}

type Batch = Manifest & Pick<Children, "topic" | "group">;

type Outcome =
  { status: "succeeded"; result: unknown } | { status: "too_large" } | { status: FailedStatus; error: string };

type Collected<T> = PromiseSettledResult<T>[] | Waiting<PromiseSettledResult<T>[]>;

const maxChildren = 1000;
const minDelay = 100;
const maxDelay = 60_000;

export async function runAll<T>(
  lease: Lease,
  record: HeldRecord,
  name: string,
  children: Children,
): Promise<Collected<T>> {
  const nameLimit = maxNameBytes - chunkName("", maxChildren).length;
  if (Buffer.byteLength(name) > nameLimit) throw invalid(`the name of runAll must have at most ${nameLimit} bytes`);
  const events = [...children.events]; // The transaction may run again.
  if (children.prepare) await lease.whileHeld(children.prepare);
  const manifest = decodeStored<Manifest>(await record.transaction(name, (tx) => publish(tx, children.topic, events)));
  return collect(lease, record, name, { ...manifest, topic: children.topic, group: children.group });
}

/** Copies the outcomes into steps, because the children may expire before the parent ends. */
async function collect<T>(lease: Lease, record: HeldRecord, name: string, batch: Batch): Promise<Collected<T>> {
  const outcomes: Outcome[] = [];
  let current: Outcome[] | undefined;
  for (let n = 0; outcomes.length < batch.keys.length; n++) {
    let chunk = record.stored(chunkName(name, n));
    if (!chunk) {
      current ??= await readOutcomes(lease, batch);
      if (!current) {
        const delay = Math.min(Math.max(Math.round(record.age(name) / 2), minDelay), maxDelay);
        return new Waiting(delay, () => collect<T>(lease, record, name, batch));
      }
      const rest = current.slice(outcomes.length);
      chunk = await record.step(chunkName(name, n), () => firstChunk(rest));
    }
    outcomes.push(...decodeStored<Outcome[]>(chunk));
  }
  return outcomes.map(settle<T>);
}

function chunkName(name: string, n: number): string {
  return `${name}/outcomes/${n}`;
}

function settle<T>(outcome: Outcome): PromiseSettledResult<T> {
  if (outcome.status === "succeeded") return { status: "fulfilled", value: outcome.result as T };
  const reason =
    outcome.status === "too_large"
      ? new AlmanacError("too_large", "the child has succeeded, but its result is too large for its parent to store")
      : new JobError(outcome.status, outcome.error);
  return { status: "rejected", reason };
}

function publish(tx: Transaction, topic: string, events: NewEvent[]): Manifest {
  if (events.length > maxChildren) throw invalid(`runAll takes ${maxChildren} children, but got ${events.length}`);
  const idPrefix = randomBytes(16).toString("hex");
  for (const [i, { payload, ...options }] of events.entries()) {
    if (payload === undefined) throw invalid("each child of runAll needs a payload", "pass [{ payload }, …]");
    if (options.id !== undefined) throw invalid("a child of runAll must have no id, because runAll generates one");
    tx.publish(topic, payload, { ...options, id: `${idPrefix}-${i}` });
  }
  const keys = events.map(({ key = "" }) => Buffer.from(encodeKey(key)).toString("base64"));
  const manifest = { originalTopic: topic, idPrefix, keys };
  const bytes = Buffer.byteLength(JSON.stringify(manifest));
  if (bytes <= maxValueBytes) return manifest;
  const message = `runAll needs ${bytes} bytes to store its children's ordering keys, but the limit is ${maxValueBytes}`;
  throw new AlmanacError("too_large", message, {
    remedy: "shorten the keys, or split the children over several calls",
  });
}

/** Returns undefined if a child has not ended. */
async function readOutcomes(lease: Lease, batch: Batch): Promise<Outcome[] | undefined> {
  const { topic, originalTopic, group, idPrefix, keys } = batch;
  const outcomes: Outcome[] = [];
  const policy = { kind: "read", patient: true, signal: lease.abort.signal } as const;
  let unread = [...keys.entries()];
  for (;;) {
    const events = unread.map(([i, key]) => ({
      messageId: `${idPrefix}-${i}`,
      orderingKey: Buffer.from(key, "base64"),
    }));
    const { records, incomplete } = await lease.whileHeld(({ connection }) =>
      connection.call(Records.method.await, { topic, group, events, waitMs: 0n }, policy),
    );
    for (const record of records) {
      const [i] = unread[record.index] as [number, string];
      const status = endStatus(record);
      if (status === "unknown" && topic !== originalTopic) {
        throw invalid(`the children were published to topic "${originalTopic}", and one is unknown in "${topic}"`);
      }
      outcomes[i] = status === "succeeded" ? success(decodeStored(record.result)) : { status, error: record.error };
    }
    unread = unread.filter(([i]) => !outcomes[i]);
    if (unread.length === 0) return outcomes;
    if (!incomplete) return undefined;
  }
}

/** A result of nearly the maximum size leaves no room for the rest of its chunk. */
function success(result: unknown): Outcome {
  const outcome = { status: "succeeded", result } as const;
  return Buffer.byteLength(JSON.stringify([outcome])) > maxValueBytes ? { status: "too_large" } : outcome;
}

/** Returns as many outcomes as fit into one step, and at least one. */
function firstChunk(outcomes: Outcome[]): Outcome[] {
  let bytes = 1;
  for (const [i, outcome] of outcomes.entries()) {
    bytes += Buffer.byteLength(JSON.stringify(outcome)) + 1;
    if (i > 0 && bytes > maxValueBytes) return outcomes.slice(0, i);
  }
  return outcomes;
}
