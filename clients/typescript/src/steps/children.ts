import { AlmanacError, invalid } from "../core/errors.js";
import { countFitting, decodeStored, jsonBytes, maxNameBytes, maxValueBytes } from "../core/stored.js";
import { warnOnce } from "../core/warnings.js";
import type { Transaction } from "../transactions/transaction.js";
import { checkFeature, workflows } from "../transport/level.js";
import {
  type Batch,
  type Child,
  type ChildOutcome,
  type Children,
  checkBatch,
  checkDelay,
  childOutcome,
  maxChildren,
  publishBatch,
  readBatch,
  settle,
} from "./batch.js";
import type { HeldJob } from "./held-job.js";
import { withLineage } from "./lineage.js";
import { hashChild, pairChildren } from "./pairing.js";
import { checkUsage, markPermanent } from "./permanent.js";
import { type StepStore, Waiting } from "./step-store.js";

/** What a task stores about its children. */
interface Manifest extends Omit<Batch, "topic" | "group"> {
  /** The concatenated hashes of the children; absent in records of 0.2.0, or if the keys leave no room. */
  readonly hashes?: string;
}

interface ListedBatch extends Batch, Manifest {
  /** The hashes of the children that the current attempt has listed. */
  readonly listed: string[];
}

type Collected<T> = PromiseSettledResult<T>[] | Waiting<PromiseSettledResult<T>[]>;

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
  let events = [...children.events]; // The transaction may run again.
  const listed = checkUsage(() => hashChildren(events));
  const { topic, group } = children;
  if (children.prepare) await job.whileHeld(children.prepare);
  if (!record.has(name) && (await supportsLineage(job))) {
    events = withLineage(job, record.idempotencyKey(name), events, listed);
  }
  const stored = await record.transaction(name, (tx) => checkUsage(() => publish(tx, topic, events, listed)));
  const manifest = decodeStored<Manifest>(stored);
  return collect(job, record, name, { ...manifest, topic, group, listed });
}

function hashChildren(events: Child[]): string[] {
  if (events.some(({ payload }) => payload === undefined)) {
    throw invalid("each child of runAll needs a payload", "pass [{ payload }, …]");
  }
  return events.map(hashChild);
}

function supportsLineage(job: HeldJob): Promise<boolean> {
  return job.whileHeld(({ connection }) => checkFeature(connection, workflows, { signal: job.abort.signal }));
}

/** Copies the outcomes into steps, because the children may expire before the parent ends. */
async function collect<T>(job: HeldJob, record: StepStore, name: string, batch: ListedBatch): Promise<Collected<T>> {
  const outcomes: ChildOutcome[] = [];
  let current: ChildOutcome[] | undefined;
  for (let n = 0; outcomes.length < batch.keys.length; n++) {
    let chunk = record.stored(chunkName(name, n));
    if (!chunk) {
      current ??= await readOutcomes(job, batch);
      if (!current) return new Waiting(checkDelay(record.age(name)), () => collect<T>(job, record, name, batch));
      const rest = current.slice(outcomes.length);
      chunk = await record.step(chunkName(name, n), () => rest.slice(0, countFitting(rest, maxValueBytes)));
    }
    outcomes.push(...decodeStored<ChildOutcome[]>(chunk));
  }
  return inListedOrder(name, batch, outcomes).map(settle<T>);
}

function inListedOrder(name: string, { topic, hashes, listed }: ListedBatch, outcomes: ChildOutcome[]): ChildOutcome[] {
  if (hashes === undefined && listed.length === outcomes.length) return outcomes;
  const indexes = pairChildren(listed, hashes ?? "");
  if (indexes?.length === outcomes.length) return indexes.map((index) => outcomes[index] as ChildOutcome);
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

function publish(tx: Transaction, topic: string, events: Child[], hashes: string[]): Manifest {
  checkBatch(events);
  const manifest = { originalTopic: topic, ...publishBatch(tx, topic, events) };
  const withHashes = { ...manifest, hashes: hashes.join("") };
  if (jsonBytes(withHashes) <= maxValueBytes) return withHashes;
  const bytes = jsonBytes(manifest);
  if (bytes <= maxValueBytes) return manifest;
  const message = `runAll needs ${bytes} bytes to store its children's ordering keys, but the limit is ${maxValueBytes}`;
  const remedy = "shorten the keys, or split the children over several calls";
  throw markPermanent(new AlmanacError("too_large", message, { remedy }));
}

/** Returns undefined if a child has not ended. */
async function readOutcomes(job: HeldJob, batch: Batch): Promise<ChildOutcome[] | undefined> {
  const { ended, unfinished } = await readBatch(job, batch);
  if (unfinished.length > 0) return undefined;
  // A result of nearly the maximum size leaves no room for the rest of its chunk.
  return ended
    .map(childOutcome)
    .map((outcome) => (jsonBytes([outcome]) > maxValueBytes ? { status: "too_large" } : outcome));
}
