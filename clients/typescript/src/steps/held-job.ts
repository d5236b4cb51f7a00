import type { AlmanacError } from "../core/errors.js";
import type { JobRecord, RecordAction, RecordOutcome } from "../gen/almanac/v1/records_pb.js";
import type { Connection } from "../transport/connection.js";

/** A write to a job's record. */
export interface RecordChange {
  readonly action: RecordAction;
  readonly name?: string;
  readonly value?: Uint8Array | undefined;
  readonly knownSignals?: number;
  readonly suspension?: {
    steps: number;
    signals: number;
    cancelling: boolean;
    untilMs: bigint;
    children: AwaitedChildren[];
  };
  readonly restart?: { steps: number; signals: number[] };
  readonly finish?: { run: number; signals: number[] };
}

/** The children of one call after whose ends the node wakes their parent. */
export interface AwaitedChildren {
  readonly topic: string;
  readonly group: string;
  readonly events: { messageId: string; orderingKey: Uint8Array }[];
}

/** What steps need from the worker that holds their job. The worker's Lease implements it. */
export interface HeldJob {
  /** Aborts when the job is lost. */
  readonly abort: AbortController;
  /** The signal of `abort`, after a check of the job's deadline. */
  readonly signal: AbortSignal;
  /** Identifies the delivery in a transaction. */
  readonly receipt: { topic: string; group: string; deliveryId: string };
  /** Identifies the job in the headers of its children. */
  readonly address: string;
  failures: number;
  /** A summary has no steps or signals. */
  load(options?: { summary: boolean }): Promise<JobRecord>;
  write(change: RecordChange): Promise<RecordOutcome>;
  /** Repeats a call through an outage, until the job's signal aborts. */
  whileHeld<T>(call: (route: { connection: Connection }) => Promise<T>): Promise<T>;
  /** Signals the handler, and returns the reason. */
  lose(why: string): AlmanacError;
}
