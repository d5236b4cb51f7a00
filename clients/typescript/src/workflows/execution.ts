import { nextTurn } from "../core/clock.js";
import { invalid } from "../core/errors.js";
import type { JobStep } from "../gen/almanac/v1/records_pb.js";
import { pairChildren } from "../steps/pairing.js";
import { isUnhandled, markHandled } from "../steps/rejections.js";
import { type Call, hasName, isCancellable, isStep, type Open, unwrap } from "./calls.js";
import { Cancelled, callMismatch, cancelIgnored, isCancelled, mismatch, notAwaited } from "./errors.js";
import { type Began, type ChildResult, type Entry, guardName, type Outcome, requiredCalls } from "./history.js";
import { Interest, isTouched, track } from "./interest.js";

// These limits end a loop that swallows every Cancelled.
/** A limiter may have queued as many calls as a history can hold, which is fewer than this. */
const maxRefusals = 50_000;
/** Such a loop may also run a cleanup in each iteration. */
const maxOutcomesAfterRefusal = 100;

/** The first cancellable call after the cancel, and the number of all such calls. */
interface Refusal {
  readonly error: Error;
  readonly turn: number;
  count: number;
}

type Result = { value: unknown } | { error: unknown };

/** The first entry of the next run, and the indexes of the signals that its arguments can reflect. */
export interface Restart {
  readonly entry: Uint8Array;
  readonly signals: number[];
}

/** The error with which a step has ended. */
interface Failure {
  readonly error: unknown;
  /** Whether the function has made a call or ended as soon as it saw the error. */
  reacted: boolean;
}

/** A signal that a receive has taken. */
interface Receipt {
  readonly signal: number;
  readonly call: Open;
  /** Only a callback or a function that had lost a race has seen the signal, and it has made no call. */
  stranded: boolean;
}

/**
 * One run of a workflow's function. It collects the function's calls, and ends them with the outcomes
 * of stored entries, one at a time. It does no I/O, and treats old and new entries alike.
 */
export class Execution {
  /** The open calls by their IDs, the oldest first. */
  readonly open = new Map<string, Open>();
  /** The calls that no entry has yet. */
  readonly unstored: Began[] = [];
  /** The stored failures on which the function has not acted, and which a retry may therefore forget. */
  readonly forgettable = new Set<string>();
  /** The errors of the steps that are not cancellable, as the function has seen them. */
  readonly failedCleanups = new Set<unknown>();
  /** The calls that have failed in earlier attempts, whether or not for the last time. */
  readonly failedEarlier = new Set<string | undefined>();
  /** The last call that has shown the function a dead child. */
  callWithDeadChild: string | undefined;
  /** Whether an earlier run has made calls beyond this point. */
  inPast: boolean;
  /** The first call that the cancel has ended, although it may have been cleaning up after a failure. */
  skippedCleanup: string | undefined;
  /** Whether the promise of a call, or one that derives from it, has been in a race. */
  raced = false;
  /** What the function has returned or thrown. Its other branches may still be cleaning up. */
  result: Result | undefined;
  /** The result, once no cleanup is open. From then on, no call begins. */
  end: Result | undefined;
  /** If it is set, the function must return it. */
  restart: Restart | undefined;
  /** Called after each call of the function, at its end, and when a step ends. It has one listener. */
  notify = (): void => {};
  readonly #stored: Map<string, Began>;
  /** The calls whose children an earlier attempt has published. */
  readonly #published: Set<string | undefined>;
  readonly #made = new Set<string>();
  readonly #counts = new Map<string, number>();
  /** The signals that receives have taken. An index repeats if the loser of a race has taken it first. */
  readonly #receipts: Receipt[] = [];
  /** The receives whose callback or calling function was still waiting when the function continued. */
  readonly #overtaken = new Set<string>();
  readonly #sleeps: Open[] = [];
  readonly #failures = new Map<Open, Failure>();
  /** The calls that some attempt has started, according to the entries so far. */
  readonly #started = new Set<string | undefined>();
  readonly #noteRace = (): void => {
    this.raced = true;
  };
  #cancelError: object | undefined;
  #refusal: Refusal | undefined;
  #turn = 0;
  #resultTurn: number | undefined;
  #fault: Error | undefined;
  #afterFailure = false;

  constructor(history: readonly Entry[]) {
    this.#stored = new Map(history.flatMap(({ began = [] }) => began).map((began) => [began.call, began]));
    this.#published = new Set(history.map(({ published }) => published?.call));
    this.inPast = history.some((entry) => requiredCalls(entry).length > 0);
    for (const { outcomes = [], retrying = {} } of history) {
      const failures = outcomes.filter(({ error }) => error).map(({ call }) => call);
      for (const call of [...failures, ...Object.keys(retrying)]) this.failedEarlier.add(call);
    }
  }

  async run(body: () => unknown): Promise<void> {
    try {
      this.result = { value: await body() };
    } catch (error) {
      this.result = { error };
    }
    this.#resultTurn = this.#turn;
    await nextTurn();
    this.#finishTurn();
    this.notify();
  }

  /** Whether the function has seen a cancel. */
  get cancelled(): boolean {
    return this.#cancelError !== undefined;
  }

  /** Is set if the function has continued after its cancel. The job is then dead once it has cleaned up. */
  get refusal(): Error | undefined {
    return this.#refusal?.error;
  }

  /** Returns an error if the function has ignored the failure of a step, or has never used a sleep. */
  findIgnored(): Error | undefined {
    for (const [call, { error }] of this.#failures) {
      const isIgnored = !isTouched(call.promise) || isUnhandled(error);
      if (isIgnored && !this.#beganWithHandledFailure(call)) return notAwaited(call.id, error);
    }
    const sleep = this.#sleeps.find((call) => this.isForgotten(call));
    return sleep && notAwaited(sleep.id);
  }

  /** Whether nothing has waited for a call, and no failure explains that. */
  isForgotten(call: Open): boolean {
    return !isTouched(call.promise) && !this.#beganWithHandledFailure(call);
  }

  /** In `try { await a; await b } catch`, the failure of `a` keeps the function from awaiting `b`. */
  #beganWithHandledFailure({ turn }: Open): boolean {
    let followsUnhandled = false;
    for (const [other, { error, reacted }] of this.#failures) {
      if (other.turn !== turn || !isTouched(other.promise)) continue;
      // A forgotten Promise.all swallows each failure after its first, which must not count as handling it.
      if (isUnhandled(error)) followsUnhandled = true;
      else if (reacted || !followsUnhandled) return true;
    }
    return false;
  }

  /** Whether a call is open that is not cancellable. It postpones both a cancel and the end. */
  get cleaningUp(): boolean {
    return ![...this.open.values()].every(isCancellable);
  }

  /** The indexes of the signals that have reached the function's code. */
  get read(): number[] {
    const used = this.#receipts.filter(({ call, stranded }) => call.interest?.used && !stranded);
    return [...new Set(used.map(({ signal }) => signal))];
  }

  /** The indexes of the signals that no further receive can take. The loser of a race gives its signal back. */
  get taken(): Set<number> {
    const kept = this.#receipts.filter(({ call }) => !call.interest?.abandoned);
    return new Set(kept.map(({ signal }) => signal));
  }

  /** Opens a call. It throws for misuse. */
  begin(call: Call, at: number): Promise<unknown> {
    if (this.end || this.#fault) return new Promise(() => {});
    const prefix = `${call.kind} ${call.name}`;
    const id = call.kind === "receive" ? this.#number(prefix) : prefix;
    if (this.#made.has(id))
      throw invalid(`"${id}" is used twice`, "in a loop, add the item's ID or number to the name");
    this.#made.add(id);
    let began = this.#stored.get(id);
    if (!began && this.cancelled && isCancellable(call)) return this.#refuse(id, call);
    const willStart = !this.result || !isCancellable(call) || this.cleaningUp;
    if (willStart) this.forgettable.clear();

    if (!began) {
      if (this.inPast) this.#failAsNew(id);
      if (call.kind === "receive") this.#rejectAfterStranded(call.names ?? []);
      began = "until" in call ? { call: id, at, until: call.until, names: call.names } : { call: id, at };
      this.unstored.push(began);
    }
    const { at: beganAt, until } = began;
    const interest = call.kind === "receive" ? new Interest(this.#noteRace) : undefined;
    const { promise, resolve, reject } = Promise.withResolvers<unknown>();
    // Spreading the call into a copy would be one of the largest costs of a step.
    const open = Object.assign(call, {
      id,
      at: beganAt,
      turn: this.#turn,
      afterFailure: this.#afterFailure,
      until,
      interest,
      promise,
      resolve,
      reject,
    });
    this.open.set(id, open);
    if (call.kind === "sleep") this.#sleeps.push(open);
    promise.catch(() => {}); // The function may await it later, or never.
    this.notify();
    return interest?.watch(promise) ?? track(promise, this.#noteRace);
  }

  /**
   * Rejects a call after the cancel, without storing it. A limiter may have held the call back, so
   * the function gets the chance to clean up.
   */
  #refuse(id: string, call: Call): Promise<never> {
    this.#refusal ??= { error: cancelIgnored(id, isStep(call)), turn: this.#turn, count: 0 };
    this.#refusal.count++;
    const { error, turn, count } = this.#refusal;
    if (count > maxRefusals || this.#turn - turn > maxOutcomesAfterRefusal) throw error;
    const promise = Promise.reject(this.#cancelError);
    promise.catch(() => {});
    return promise;
  }

  changed(name: string, at: number): boolean {
    const id = this.#number(`changed ${name}`);
    if (this.#stored.has(id)) return true;
    if (this.inPast) return false;
    this.unstored.push({ call: id, at });
    return true;
  }

  /** Returns the value with which the function ends its run. It throws for misuse. */
  requestRestart(entry: Uint8Array): Restart {
    if (this.restart) throw invalid("restart was called twice", "write return flow.restart(...)");
    if (this.#made.size === 0) throw invalid("a run must make a call before it restarts, or no cancel could end it");
    this.restart = { entry, signals: this.read };
    return this.restart;
  }

  hasPublished(id: string): boolean {
    return this.#published.has(id);
  }

  /**
   * Whether the function has made a call, returned and ended without seeing any outcome in between.
   * Unlike the loser of a race, such a call has never had a chance.
   */
  endedDirectlyAfter(call: Open): boolean {
    return call.turn === this.#turn && call.turn === this.#resultTurn;
  }

  /** It follows from the history, so a crash or a retry does not change the answer. */
  hasStarted({ id }: Open): boolean {
    return this.#started.has(id);
  }

  hasMade(id: string): boolean {
    return this.#made.has(id);
  }

  /**
   * Returns the first call of the history that the function has not made, and the name of the last
   * guard before it that the function has never asked.
   */
  nextStored(): { call: string | undefined; guard: string | undefined } {
    let guard: string | undefined;
    for (const call of this.#stored.keys()) {
      const name = guardName(call);
      if (name === undefined && !this.#made.has(call)) return { call, guard };
      if (name !== undefined && !this.#counts.has(`changed ${name}`)) guard = name;
    }
    return { call: undefined, guard };
  }

  /** Returns the open calls of some kinds, the oldest first. */
  calls<Kind extends Call["kind"]>(...kinds: Kind[]): (Open & { kind: Kind })[] {
    return [...this.open.values()].filter((call): call is Open & { kind: Kind } => kinds.includes(call.kind as Kind));
  }

  /** Ends the attempt with an error that the function cannot catch, and returns that error. */
  fail(error: Error): Error {
    this.#fault ??= error;
    this.notify();
    return error;
  }

  get failed(): boolean {
    return this.#fault !== undefined;
  }

  throwIfFailed(): void {
    if (this.#fault) throw this.#fault;
  }

  /** Lets the function run until it only waits. */
  async settle(): Promise<void> {
    await nextTurn();
    this.#finishTurn();
    this.throwIfFailed();
  }

  /** Decides on the end only between turns, when each branch has been able to begin its next cleanup. */
  #finishTurn(): void {
    if (this.result && !this.cleaningUp) this.end = this.result;
  }

  /** Resolves at the next `notify`. */
  nextChange(): Promise<void> {
    return new Promise((resolve) => {
      this.notify = resolve;
    });
  }

  /** Shows a stored entry to the function, and lets it run after each outcome. */
  async apply(entry: Entry, signals: readonly JobStep[]): Promise<void> {
    this.#noteStarted(entry);
    this.#noteChildren(entry);
    // These calls put the earlier failures into the past, where a retry could take no other path.
    if (this.result && requiredCalls(entry).length > 0) this.forgettable.clear();
    for (const outcome of entry.outcomes ?? []) {
      this.throwIfFailed();
      if (outcome.call && outcome.error) this.forgettable.add(outcome.call);
      if (this.end) continue;
      this.#turn++;
      const call = this.open.get(outcome.call ?? "");
      if (outcome.cancel) this.#cancel();
      else this.#deliver(outcome, signals);
      const callsBefore = this.#made.size;
      await this.settle();
      const reacted = this.#made.size > callsBefore || this.result !== undefined;
      if (call && reacted) this.#noteOvertaken(call);
      if (call && !reacted) this.#noteIgnored(call);
      const failure = call && this.#failures.get(call);
      if (failure) failure.reacted = reacted;
    }
    // None of these calls has started. If they were stored, they would put the rest of this entry
    // into the past, where a retry of the dead job could make no new call.
    if (this.end) this.unstored.length = 0;
  }

  /** A step starts before any further outcome is stored. Transactions and children wait for their turn. */
  #noteStarted({ began = [], outcomes = [], retrying = {}, published }: Entry): void {
    const steps = began.filter(({ call }) => this.open.get(call)?.kind === "step");
    for (const { call } of [...steps, ...outcomes]) this.#started.add(call);
    for (const call of Object.keys(retrying)) this.#started.add(call);
    if (published) this.#started.add(published.call);
  }

  #noteChildren({ published, collected }: Entry): void {
    const call = this.open.get((published ?? collected)?.call ?? "");
    if (call?.kind !== "children") return;
    for (const result of collected?.results ?? []) call.results[result.index ?? 0] = result;
    if (!published) return;
    const order = pairChildren(call.hashes, published.hashes?.join("") ?? "");
    if (!order) throw mismatch(`"${call.id}" lists other children than it has published`, "build the list in a step");
    call.published = { ...published, order };
  }

  #deliver(outcome: Outcome, signals: readonly JobStep[]): void {
    const call = this.open.get(outcome.call ?? "");
    if (!call) return;
    this.open.delete(call.id);
    if (!isStep(call)) this.#afterFailure = call.kind === "children" && call.results.some(hasFailed);
    else if (outcome.error) this.#afterFailure = true;
    if (outcome.signal !== undefined) this.#receipts.push({ signal: outcome.signal, call, stranded: false });
    const hasDeadChild = call.kind === "children" && call.results.some(({ status }) => status === "dead");
    if (hasDeadChild) this.callWithDeadChild = call.id;
    try {
      call.resolve(unwrap(call, outcome, signals));
    } catch (error) {
      if (isStep(call)) this.#failures.set(call, { error, reacted: false });
      if (!isCancellable(call)) this.failedCleanups.add(error);
      // The function can no longer throw this error, but a failed cleanup must make the job dead.
      if (this.#threwCancelled && !isCancellable(call)) this.result = { error };
      call.reject(markHandled(error));
    }
  }

  /** No race is visible between two functions, so any wait that began with a receive may have beaten it. */
  #noteOvertaken(winner: Open): void {
    if (winner.kind !== "sleep" && winner.kind !== "receive") return;
    for (const { id, turn, interest } of this.calls("receive")) {
      if (turn === winner.turn && interest?.wrapped) this.#overtaken.add(id);
    }
  }

  #noteIgnored(call: Open): void {
    const receipt = this.#receipts.at(-1);
    if (receipt?.call === call) receipt.stranded = this.#overtaken.has(call.id);
  }

  /** The function's own code has seen a stranded signal, so it can be neither repeated nor skipped. */
  #rejectAfterStranded(names: readonly string[]): void {
    const loser = this.#receipts.find(({ call, stranded }) => stranded && hasName(call, names))?.call;
    if (!loser) return;
    const remedy = "instead of a race, use one receive with all names and a timeout";
    throw invalid(`"${loser.id}" has lost a race, and has then taken a signal`, remedy);
  }

  get #threwCancelled(): boolean {
    return this.result !== undefined && "error" in this.result && isCancelled(this.result.error);
  }

  #cancel(): void {
    this.#cancelError = markHandled(new Cancelled());
    this.skippedCleanup = this.calls("step", "transaction", "children").find(({ afterFailure }) => afterFailure)?.id;
    this.forgettable.clear();
    for (const call of this.open.values()) call.reject(this.#cancelError);
    this.open.clear();
  }

  #failAsNew(id: string): void {
    const { call, guard } = this.nextStored();
    const place = call === undefined ? "" : `, before "${call}"`;
    this.fail(callMismatch(`"${id}" is new, and would run in the past${place}`, guard));
  }

  #number(prefix: string): string {
    const earlier = this.#counts.get(prefix) ?? 0;
    this.#counts.set(prefix, earlier + 1);
    return `${prefix} ${earlier}`;
  }
}

/** A child whose result is too large has succeeded. */
function hasFailed({ status }: ChildResult): boolean {
  return status !== "succeeded" && status !== "too_large";
}
