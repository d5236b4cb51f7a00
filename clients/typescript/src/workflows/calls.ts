import type { StepContext } from "../core/scopes.js";
import { decodeStored } from "../core/stored.js";
import type { JobStep } from "../gen/almanac/v1/records_pb.js";
import { type Children, settle } from "../steps/batch.js";
import type { Transaction } from "../transactions/transaction.js";
import { StepError, setFrames } from "./errors.js";
import type { ChildResult, Outcome, Published } from "./history.js";
import type { Interest } from "./interest.js";

interface StepLike<Kind, Argument> {
  readonly kind: Kind;
  readonly name: string;
  readonly run: (argument: Argument, context: StepContext) => Promise<unknown>;
  /** The time limit of each attempt, in milliseconds. */
  readonly timeout: number | undefined;
  readonly attempts: number;
  readonly cancellable: boolean;
  /** If the call has failed before, its `stack` shows where the function has made it. */
  readonly site: object;
  /** The error of the step's last attempt, if that ran here. The history does not have its stack. */
  thrown?: unknown;
}

export type StepCall = StepLike<"step", string>;
export type TransactionCall = StepLike<"transaction", Transaction>;

export interface WaitCall {
  readonly kind: "sleep" | "receive";
  readonly name: string;
  /** The signals that end a receive. */
  readonly names?: string[];
  readonly until: number | undefined;
}

/** The children that a workflow has passed to `runAll`. */
export interface ChildList extends Children {
  /** Whether their queue runs one job of a key at a time. */
  readonly ordered: boolean;
  readonly areWorkflows: boolean;
  readonly noteFailure: (error: unknown) => void;
}

export interface ChildrenCall {
  readonly kind: "children";
  readonly name: string;
  readonly list: ChildList;
  readonly hashes: string[];
  /** `order` has the published index of each listed child. */
  published?: Published & { order: number[] };
  /** The results that the history has so far, at their published indexes. */
  readonly results: ChildResult[];
}

/** What a workflow's function asks for. */
export type Call = StepCall | TransactionCall | WaitCall | ChildrenCall;

/** A call whose outcome the function has not seen. */
export type Open<C extends Call = Call> = C & {
  /** The call's name in the history. */
  readonly id: string;
  readonly at: number;
  /** The number of outcomes that the function had seen at the call. */
  readonly turn: number;
  /** Whether the function had seen a step or child fail, and no other wait end since then, as in a cleanup. */
  readonly afterFailure: boolean;
  /** Only a receive has it. */
  readonly interest: Interest | undefined;
  readonly promise: Promise<unknown>;
  resolve(value: unknown): void;
  reject(error: unknown): void;
};

export type OpenStep = Open<StepCall | TransactionCall>;

export function isStep(call: Call): call is StepCall | TransactionCall {
  return call.kind === "step" || call.kind === "transaction";
}

export function isCancellable(call: Call): boolean {
  return !isStep(call) || call.cancellable;
}

/** Returns or throws what the function sees of an outcome. */
export function unwrap(call: Call, outcome: Outcome, signals: readonly JobStep[]): unknown {
  const { error, signal, name, value } = outcome;
  if (error) {
    const sources = "site" in call ? [call.thrown, call.site] : [];
    throw setFrames(new StepError(call.name, error.type ?? "", error.message ?? ""), ...sources);
  }
  if (signal !== undefined) return { name, value: decodeStored(signals[signal]?.value) };
  if (call.kind !== "children") return value;
  const results = call.results.map(({ status, value, error = "", expired = false }) =>
    settle({ status, result: value, error, expired }),
  );
  return call.published?.order.map((index) => results[index]);
}

/** Whether a call is a receive that waits for one of the names. */
export function hasName(call: Call, names: readonly string[]): boolean {
  return call.kind === "receive" && names.some((name) => call.names?.includes(name));
}
