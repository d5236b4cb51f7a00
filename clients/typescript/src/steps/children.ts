import { randomBytes } from "node:crypto";
import { AlmanacError, invalid } from "../core/errors.js";
import { decodeStored, maxNameBytes, maxValueBytes } from "../core/stored.js";
import { encodeKey } from "../core/values.js";
import { warnOnce } from "../core/warnings.js";
import type { NewEvent } from "../events/events.js";
import { endStatus, type FailedStatus, JobError } from "../events/records.js";
import { Records } from "../gen/almanac/v1/records_pb.js";
import type { Transaction } from "../transactions/transaction.js";
import type { HeldJob } from "./held-job.js";
import { hashChild, pairChildren } from "./pairing.js";
import { markPermanent } from "./permanent.js";
import { type StepStore, Waiting } from "./step-store.js";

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
  /** The concatenated hashes of the children; absent in records of 0.2.0, or if the keys leave no room. */
  readonly hashes?: string;
}

type Batch = Manifest &
  Pick<Children, "topic" | "group"> & {
    /** The hashes of the children that the current attempt has listed. */
    readonly listed: string[];
  };

type Outcome =
  { status: "succeeded"; result: unknown } | { status: "too_large" } | { status: FailedStatus; error: string };

type Collected<T> = PromiseSettledResult<T>[] | Waiting<PromiseSettledResult<T>[]>;

const maxChildren = 1000;
const minDelay = 100;
const maxDelay = 60_000;

export async function runAll<T>(
  job: HeldJob,
  record: StepStore,
  name: string,
  children: Children,
): Promise<Collected<T>> {
  const nameLimit = maxNameBytes - chunkName("", maxChildren).length;
  if (Buffer.byteLength(name) > nameLimit) {
    throw markPermanent(invalid(`the name of runAll must have at most ${nameLimit} bytes`));
  }
  const events = [...children.events]; // The transaction may run again.
  if (events.some(({ payload }) => payload === undefined)) {
    throw invalid("each child of runAll needs a payload", "pass [{ payload }, …]");
  }
  const listed = events.map(hashChild);
  const { topic, group } = children;
  if (children.prepare) await job.whileHeld(children.prepare);
  const manifest = decodeStored<Manifest>(await record.transaction(name, (tx) => publish(tx, topic, events, listed)));
  return collect(job, record, name, { ...manifest, topic, group, listed });
}

/** Copies the outcomes into steps, because the children may expire before the parent ends. */
async function collect<T>(job: HeldJob, record: StepStore, name: string, batch: Batch): Promise<Collected<T>> {
  const outcomes: Outcome[] = [];
  let current: Outcome[] | undefined;
  for (let n = 0; outcomes.length < batch.keys.length; n++) {
    let chunk = record.stored(chunkName(name, n));
    if (!chunk) {
      current ??= await readOutcomes(job, batch);
      if (!current) {
        const delay = Math.min(Math.max(Math.round(record.age(name) / 2), minDelay), maxDelay);
        return new Waiting(delay, () => collect<T>(job, record, name, batch));
      }
      const rest = current.slice(outcomes.length);
      chunk = await record.step(chunkName(name, n), () => firstChunk(rest));
    }
    outcomes.push(...decodeStored<Outcome[]>(chunk));
  }
  return inListedOrder(name, batch, outcomes).map(settle<T>);
}

function inListedOrder(name: string, { topic, hashes, listed }: Batch, outcomes: Outcome[]): Outcome[] {
  if (hashes === undefined && listed.length === outcomes.length) return outcomes;
  const indexes = pairChildren(listed, hashes ?? "");
  if (indexes?.length === outcomes.length) return indexes.map((index) => outcomes[index] as Outcome);
  warnOnce(
    `runAll "${name}" lists other children than it has published to "${topic}", and returns the outcomes of the ` +
      "published ones; build the list in a step, so that it is the same in every attempt",
    `runAll ${topic} ${name.replace(/[\da-f]/g, "")}`, // A name often contains an index or an ID.
  );
  return outcomes;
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

function publish(tx: Transaction, topic: string, events: NewEvent[], hashes: string[]): Manifest {
  if (events.length > maxChildren) {
    throw markPermanent(invalid(`runAll takes ${maxChildren} children, but got ${events.length}`));
  }
  const idPrefix = randomBytes(16).toString("hex");
  for (const [i, { payload, ...options }] of events.entries()) {
    if (options.id !== undefined) throw invalid("a child of runAll must have no id, because runAll generates one");
    tx.publish(topic, payload, { ...options, id: `${idPrefix}-${i}` });
  }
  const keys = events.map(({ key = "" }) => Buffer.from(encodeKey(key)).toString("base64"));
  const manifest = { originalTopic: topic, idPrefix, keys };
  const withHashes = { ...manifest, hashes: hashes.join("") };
  if (jsonBytes(withHashes) <= maxValueBytes) return withHashes;
  const bytes = jsonBytes(manifest);
  if (bytes <= maxValueBytes) return manifest;
  const message = `runAll needs ${bytes} bytes to store its children's ordering keys, but the limit is ${maxValueBytes}`;
  const remedy = "shorten the keys, or split the children over several calls";
  throw markPermanent(new AlmanacError("too_large", message, { remedy }));
}

/** Returns undefined if a child has not ended. */
async function readOutcomes(job: HeldJob, batch: Batch): Promise<Outcome[] | undefined> {
  const { topic, originalTopic, group, idPrefix, keys } = batch;
  const outcomes: Outcome[] = [];
  const policy = { kind: "read", patient: true, signal: job.abort.signal } as const;
  let unread = [...keys.entries()];
  for (;;) {
    const events = unread.map(([i, key]) => ({
      messageId: `${idPrefix}-${i}`,
      orderingKey: Buffer.from(key, "base64"),
    }));
    const { records, incomplete } = await job.whileHeld(({ connection }) =>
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
  return jsonBytes([outcome]) > maxValueBytes ? { status: "too_large" } : outcome;
}

/** Returns as many outcomes as fit into one step, and at least one. */
function firstChunk(outcomes: Outcome[]): Outcome[] {
  let bytes = 1;
  for (const [i, outcome] of outcomes.entries()) {
    bytes += jsonBytes(outcome) + 1;
    if (i > 0 && bytes > maxValueBytes) return outcomes.slice(0, i);
  }
  return outcomes;
}

function jsonBytes(value: object): number {
  return Buffer.byteLength(JSON.stringify(value));
}
