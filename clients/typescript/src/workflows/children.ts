import { hasReason } from "../core/errors.js";
import { countFitting, jsonBytes } from "../core/stored.js";
import { endStatus } from "../events/records.js";
import { Events } from "../gen/almanac/v1/events_pb.js";
import type { JobRecord } from "../gen/almanac/v1/records_pb.js";
import {
  awaitedChildren,
  type Batch,
  checkDelay,
  childOutcome,
  childRef,
  publishBatch,
  readBatch,
} from "../steps/batch.js";
import type { AwaitedChildren } from "../steps/held-job.js";
import { withLineage } from "../steps/lineage.js";
import { idempotencyKey } from "../steps/step-store.js";
import type { ChildrenCall, Open } from "./calls.js";
import { fatal, resultLost } from "./errors.js";
import type { ChildResult, Outcome } from "./history.js";
import type { HistoryWriter } from "./writer.js";

/** How long a result may stay uncopied while other children run. */
const maxResultAge = 86_400_000;

type OpenChildren = Open<ChildrenCall>;

/** What an attempt has last seen of the children whose results the history lacked. */
interface Status {
  readonly batch: Batch;
  readonly ended: JobRecord[];
  readonly unfinished: number[];
}

/** Publishes, checks, cancels and collects the children of one attempt's calls. */
export class ChildRunner {
  readonly #writer: HistoryWriter;
  readonly #statuses = new Map<OpenChildren, Status>();
  readonly #cancelled = new Set<OpenChildren>();

  constructor(writer: HistoryWriter) {
    this.#writer = writer;
  }

  async publish(call: OpenChildren): Promise<void> {
    const { job, view, failures } = this.#writer;
    const { id, hashes, list } = call;
    const events = withLineage(job, idempotencyKey(view.key, id), list.events, hashes);
    const failure = await this.#writer.commit(async (tx) => {
      await job.whileHeld(list.prepare);
      const { idPrefix, keys } = publishBatch(tx, list.topic, events);
      return {
        published: { call: id, queue: list.topic, idPrefix, hashes, keys: keys.some(Boolean) ? keys : undefined },
      };
    });
    if (failure) {
      list.noteFailure(failure.error);
      failures.postpone(call, failure.error);
    }
    const batch = batchOf(call);
    if (batch) this.#statuses.set(call, { batch, ended: [], unfinished: [...hashes.keys()] });
  }

  /** Reads the children of all open calls. */
  async check(): Promise<void> {
    await Promise.all(this.#writer.execution.calls("children").map((call) => this.#check(call)));
  }

  /** Returns the open calls that have unfinished children. */
  waiting(): OpenChildren[] {
    return this.#writer.execution.calls("children").filter((call) => this.#statuses.get(call)?.unfinished.length);
  }

  /** Returns when a suspended job must check its children, or Infinity if it has none. */
  nextCheck(maxDelay: number): number {
    const now = this.#writer.view.now();
    return Math.min(...this.waiting().map(({ at }) => now + Math.min(checkDelay(now - at), maxDelay)));
  }

  /** Returns the children whose ends should end a suspension. */
  awaited(): AwaitedChildren[] {
    return this.waiting().map((call) => {
      const { batch, unfinished } = this.#statuses.get(call) as Status;
      return awaitedChildren(batch, unfinished);
    });
  }

  /** Returns when the last child of a call has ended, or undefined if it has not. */
  endOf(call: OpenChildren): number | undefined {
    const status = this.#statuses.get(call);
    if (!status || status.unfinished.length > 0) return undefined;
    return Math.max(call.at, ...status.ended.flatMap(({ endedMs }) => Number(endedMs) || this.#writer.view.time));
  }

  /** Returns a call whose unfinished children this attempt has not cancelled. */
  nextToCancel(): OpenChildren | undefined {
    return this.waiting().find((call) => !this.#cancelled.has(call));
  }

  async cancel(call: OpenChildren): Promise<void> {
    const { job } = this.#writer;
    const { batch, unfinished } = this.#statuses.get(call) as Status;
    const events = unfinished.map((index) => childRef(batch, index));
    const policy = { kind: "write", signal: job.abort.signal } as const;
    await job.whileHeld(({ connection }) =>
      connection.call(Events.method.cancel, { topic: batch.topic, events }, policy),
    );
    this.#cancelled.add(call);
    await this.#check(call);
  }

  /** Copies the results into the history, because the children may expire before their parent ends. */
  async collect(call: OpenChildren, outcome?: Outcome): Promise<void> {
    const { batch, ended } = this.#statuses.get(call) as Status;
    const outcomes = outcome ? [outcome] : [];
    const rest = ended.flatMap((record, index) => (call.results[index] ? [] : toResult(record, index)));
    const lost = rest.find(({ status }) => status === "finished" || status === "unknown");
    if (lost) throw this.#writer.execution.fail(fatal(resultLost(call.id, lost.index ?? 0, batch.topic)));
    do {
      const room = this.#writer.room({ collected: { call: call.id }, outcomes });
      if (jsonBytes(rest.slice(0, 1)) > room) rest[0] = { index: rest[0]?.index, status: "too_large" };
      const collected = { call: call.id, results: rest.splice(0, countFitting(rest, room)) };
      await this.#writer.append({ collected, outcomes: rest.length === 0 ? outcomes : [] });
    } while (rest.length > 0);
  }

  /** Copies the results of one call that could expire before its last child ends, if there is such a call. */
  collectEarly(): Promise<void> | undefined {
    const isOld = ({ endedMs }: JobRecord): boolean => endedMs > 0 && endedMs < this.#writer.view.time - maxResultAge;
    for (const call of this.waiting()) {
      const { ended } = this.#statuses.get(call) as Status;
      if (ended.some((record, index) => isOld(record) && !call.results[index])) return this.collect(call);
    }
    return undefined;
  }

  async #check(call: OpenChildren): Promise<void> {
    const batch = batchOf(call);
    if (!batch) return;
    const uncopied = [...batch.keys.keys()].filter((index) => !call.results[index]);
    const { topic } = call.list;
    const restored = topic === batch.topic ? undefined : await this.#readRestored({ ...batch, topic }, uncopied);
    this.#statuses.set(call, restored ?? (await this.#read(batch, uncopied)));
  }

  async #read(batch: Batch, indexes: number[]): Promise<Status> {
    return { batch, ...(await readBatch(this.#writer.job, batch, indexes)) };
  }

  /**
   * Reads children from the queue that the code now names, if a restore has put them there. That comes
   * first, because the originals may still exist, and belong to the original parent.
   */
  async #readRestored(batch: Batch, indexes: number[]): Promise<Status | undefined> {
    try {
      const status = await this.#read(batch, indexes);
      return status.ended.some((record) => endStatus(record) === "unknown") ? undefined : status;
    } catch (error) {
      if (hasReason(error, "not_found")) return undefined;
      throw error;
    }
  }
}

function batchOf({ published, hashes, list }: ChildrenCall): Batch | undefined {
  if (!published) return undefined;
  const { queue, idPrefix, keys = hashes.map(() => "") } = published;
  return { topic: queue, group: list.group, idPrefix, keys };
}

function toResult(record: JobRecord, index: number): ChildResult {
  const outcome = childOutcome(record);
  const common = { index: index || undefined, status: outcome.status };
  if (outcome.status === "succeeded") return { ...common, value: outcome.result };
  return { ...common, error: record.error || undefined, expired: record.expired || undefined };
}
