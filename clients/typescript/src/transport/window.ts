import { type Abort, onAbort } from "../core/abort.js";
import { now, startTimer, stopTimer } from "../core/clock.js";
import { AlmanacError, cancelled, hasReason } from "../core/errors.js";
import { ruleFor } from "./retry.js";

// A window is measured in bytes of requests. Each call also counts as callBytes, which stands for
// its CPU time and its response.
const callBytes = 1 << 10;
const minLimit = 8 << 10;
const initialLimit = 1 << 20;
const maxLimit = 32 << 20;

/** How much longer than twice the base delay the calls may take on average. */
const queueDelay = 400;
/** About the longest delay of a cluster that works and is not overloaded. */
const maxTarget = 5000;
/** How often a full window doubles while its calls see no queue. */
const stallInterval = 1000;
/** How many target delays a call must have left when it is sent, or it would be wasted work. */
const reservedDelays = 4;
/** These bound what the calls that pass the queue add to an overload. */
const maxPassing = 16;
const maxPassingBytes = 64 << 10;

/** A call's share of a window. */
export interface Place {
  readonly bytes: number;
  readonly deadline: number;
  readonly entered: number;
  /** How long it waited before that. */
  readonly waited: number;
  /** The bytes that were in flight when it entered. */
  readonly ahead: number;
  /** The kind of a call that has passed the queue. */
  readonly passed?: string;
}

interface Waiter {
  readonly bytes: number;
  /** It is undefined once the call has given up, or has passed the queue. */
  admit: ((passes?: boolean) => void) | undefined;
  next?: Waiter | undefined;
}

/**
 * Limits the calls in flight by the delay that they see, and admits the others in order. A call
 * that waits here costs the cluster nothing. The manual's page "Writing a client" has the rules.
 */
export class Window {
  #limit = initialLimit;
  #inFlight = 0;
  #first: Waiter | undefined;
  #last: Waiter | undefined;
  /** The waiting calls of each kind, in order. */
  readonly #kinds = new Map<string, Set<Waiter>>();
  /** The kinds of which a call has passed the queue, and is in flight. */
  readonly #passing = new Set<string>();
  /** The delay without a queue: the lowest since a call last saw none. */
  #base = 0;
  /**
   * It is unset unless the last call exceeded the target. Of the calls in a row that did so, it is
   * the one that showed the highest rate.
   */
  #congestion: { ahead: number; delay: number; ended: number } | undefined;
  /** Before this time, the queue that the last call saw can explain a stall. */
  #congestedUntil = 0;
  /** The latest time at which a call entered that then saw no queue. */
  #fastEntered = Number.NEGATIVE_INFINITY;
  /** After a late call, the limit grows no further than this for a while, however fast other ranges are. */
  #ceiling = 0;
  #ceilingUntil = 0;
  /** Since when calls have waited although none has completed. */
  #stalledSince: number | undefined;
  /** It is positive if the calls since the last stall check took more than half of the target on average. */
  #excess = 0;
  #stallTimer: NodeJS.Timeout | undefined;
  #admitting = false;

  /** The time for which waiting calls have seen no progress. */
  get stalledFor(): number {
    return this.#stalledSince === undefined ? 0 : now() - this.#stalledSince;
  }

  /** A batch that took the whole window would leave each link idle while it crosses the others. */
  get batchBytes(): number {
    return this.#limit / 4;
  }

  /** Returns a place if one is free. Calls wait only while none is, so this overtakes no call. */
  tryEnter(bytes: number, deadline: number): Place | undefined {
    return this.#inFlight < this.#limit ? this.#take(bytes, deadline, 0) : undefined;
  }

  /** Waits for a place. Unlike a promise, the callback runs before a later call can enter. */
  wait(
    kind: string,
    bytes: number,
    deadline: number,
    signal: Abort | AbortSignal | undefined,
    admitted: (place: Place) => void,
    failed: (error: AlmanacError) => void,
  ): void {
    const began = now();
    const end = (): void => {
      waiter.admit = undefined;
      ofKind.delete(waiter);
      if (ofKind.size === 0) this.#kinds.delete(kind);
      else queueMicrotask(() => this.#pass(kind));
      stopTimer(timer);
      removeListener();
    };
    const giveUp = (error: AlmanacError): void => {
      end();
      failed(error);
    };
    const waiter: Waiter = {
      bytes: callBytes + bytes,
      admit: (passes) => {
        end();
        const waited = now() - began;
        if (passes) admitted({ bytes: waiter.bytes, deadline, entered: now(), waited, ahead: 0, passed: kind });
        else admitted(this.#take(bytes, deadline, waited));
      },
    };
    const ofKind = this.#kinds.get(kind) ?? new Set();
    this.#kinds.set(kind, ofKind.add(waiter));
    const left = deadline - began;
    const reserve = Math.min(left / 2, reservedDelays * this.#target());
    const timer = startTimer(left - reserve, () => giveUp(notSent(now() - began)));
    let removeListener = (): void => {};
    removeListener = onAbort(signal, () => giveUp(cancelled(signal)));

    if (this.#last) this.#last.next = waiter;
    else this.#first = waiter;
    this.#last = waiter;
    this.#stalledSince ??= began;
    this.#scheduleStallCheck();
    this.#pass(kind);
  }

  /**
   * Slow calls can fill a window although the cluster is idle, as when they wait for a rate limit.
   * One call of each kind may therefore pass the queue at a time. It takes no share of the limit,
   * and the window learns from it only that it has overtaken others.
   */
  #pass(kind: string): void {
    if (this.#passing.has(kind) || this.#passing.size >= maxPassing) return;
    const [first] = this.#kinds.get(kind) ?? [];
    if (!first || first.bytes > maxPassingBytes) return;
    this.#passing.add(kind);
    first.admit?.(true);
  }

  /** Frees the place of a call that has ended. */
  leave(place: Place, failure?: { error: unknown }): void {
    const { passed } = place;
    if (passed !== undefined) {
      const fast = !failure && now() - place.entered <= this.#targetOf(place) / 2;
      if (fast) this.#fastEntered = Math.max(this.#fastEntered, place.entered);
      this.#passing.delete(passed);
      queueMicrotask(() => this.#pass(passed)); // Aborted calls leave at once, which must not recurse.
      return;
    }
    if (!failure || measuresQueue(failure.error)) this.#learn(place, isQueued(failure?.error));
    this.#inFlight -= place.bytes;
    this.#admitWaiting();
    if (this.#inFlight === 0) this.#stalledSince = undefined;
  }

  /** Moves the limit towards the size at which the average delay equals the target. */
  #learn(place: Place, queued: boolean): void {
    const { bytes, entered, ahead } = place;
    const at = now();
    const delay = at - entered;
    this.#stalledSince = this.#first ? at : undefined;
    if (!queued && this.#overtaken(place, delay)) {
      this.#learnOvertaken(place, delay);
      return;
    }
    let others = Math.max(ahead, this.#inFlight - bytes); // Later calls may have shared a batch with this one.
    const before = this.#congestion;
    if (before && entered < before.ended) others = Math.max(others, before.ahead); // It has shared that call's queue.
    // If halving the calls in flight has not helped, the cluster is slow rather than overloaded.
    const slow = before && others <= Math.max(before.ahead / 2, minLimit) && delay > before.delay * 0.75;
    if (slow || others < minLimit || delay < this.#base) this.#base = delay;
    const target = this.#targetOf(place);
    if (delay <= target / 2) this.#fastEntered = Math.max(this.#fastEntered, entered);
    else if (spareTime(place, delay) < 0) this.#setCeiling((2 * (ahead + bytes) * target) / delay, delay);
    const change = bytes * (1 - delay / target);
    this.#excess += bytes / 2 - change;

    if (delay > target) {
      this.#congestedUntil = at + delay;
      if (!before || ahead / delay > before.ahead / before.delay) this.#congestion = { ahead, delay, ended: at };
      // The unused part of the limit has never been tested.
      this.#limit = Math.max(Math.min(this.#limit, this.#inFlight) + change, minLimit);
      return;
    }
    this.#congestion = undefined;
    if (slow) this.#limit = Math.max(this.#limit, before.ahead);
    this.#grow(change);
  }

  /**
   * Reports whether a later call that saw no queue has ended before a slow one. The slow call has
   * then waited for a lock, a rate limit or its own range, so a lower limit would only delay the
   * others. That no longer matters if it is late, and has also waited long in the window: its
   * callers then ask for more than the range can serve in time.
   */
  #overtaken(place: Place, delay: number): boolean {
    const starved = spareTime(place, delay) < 0 && place.waited > timeoutOf(place) / 10;
    return this.#fastEntered > place.entered && delay > this.#targetOf(place) && !starved;
  }

  #learnOvertaken(place: Place, delay: number): void {
    this.#excess += place.bytes * (delay / this.#targetOf(place) - 0.5);
    const spare = spareTime(place, delay);
    if (spare < 0) this.#setCeiling(initialLimit, delay);
    else this.#grow(place.bytes * spare);
  }

  #setCeiling(bytes: number, delay: number): void {
    this.#ceiling = bytes;
    this.#ceilingUntil = now() + Math.max(delay, stallInterval);
  }

  #grow(bytes: number): void {
    if (!this.#first && this.#limit >= initialLimit) return;
    const ceiling = now() < this.#ceilingUntil ? Math.min(this.#ceiling, maxLimit) : maxLimit;
    this.#limit = Math.max(this.#limit, Math.min(this.#limit + bytes, ceiling));
  }

  /** A call with little time has a lower target, because the queues of other clients can look like a base delay. */
  #targetOf({ deadline, entered }: Place): number {
    return Math.min(this.#target(), Math.max(queueDelay, (deadline - entered) / 2));
  }

  #target(): number {
    return Math.min(2 * this.#base + queueDelay, maxTarget);
  }

  #scheduleStallCheck(): void {
    if (this.#stallTimer) return;
    this.#excess = 0;
    this.#stallTimer = startTimer(stallInterval, () => this.#checkStall()).unref();
  }

  /**
   * If the calls that complete see no queue, the others in flight may be waiting for a lock or a
   * failed node, which must not block the rest. Soon after a sign of overload, only one call
   * tests that.
   */
  #checkStall(): void {
    this.#stallTimer = undefined;
    if (!this.#first) return;
    const stalled = this.#excess <= 0;
    if (stalled && this.#congestion && now() < this.#congestedUntil) {
      this.#admitNext();
    } else if (stalled) {
      this.#grow(this.#limit);
      this.#admitWaiting();
    }
    this.#scheduleStallCheck();
  }

  #admitWaiting(): void {
    // An aborted call leaves as soon as it is admitted, which must not recurse through the queue.
    if (this.#admitting) return;
    this.#admitting = true;
    while (this.#first && this.#inFlight < this.#limit) this.#admitNext();
    this.#admitting = false;
  }

  /** Admits the first call that has not given up, if there is one. */
  #admitNext(): void {
    let admit: Waiter["admit"];
    while (this.#first && !admit) {
      admit = this.#first.admit;
      this.#first = this.#first.next;
    }
    if (!this.#first) this.#last = undefined;
    admit?.();
  }

  #take(bytes: number, deadline: number, waited: number): Place {
    const place = { bytes: callBytes + bytes, deadline, entered: now(), waited, ahead: this.#inFlight };
    this.#inFlight += place.bytes;
    return place;
  }
}

/**
 * Reports whether the cluster has executed a failed call, or has said that it is queued. A window
 * learns from no other failure, because an unavailable range is no reason to delay other calls.
 */
function measuresQueue(error: unknown): boolean {
  if (!(error instanceof AlmanacError)) return false;
  return ruleFor(error).conclusive ?? isQueued(error);
}

function isQueued(error: unknown): boolean {
  return hasReason(error, "unknown_outcome") && Boolean(error.retryAfter);
}

/** Returns the time that a call had when it arrived. */
function timeoutOf({ waited, deadline, entered }: Place): number {
  return waited + deadline - entered;
}

/** Returns a share that falls from 1 to 0 at a third of a call's time. After that, the call is late. */
function spareTime(place: Place, delay: number): number {
  return 1 - (place.waited + delay) / (timeoutOf(place) / 3);
}

function notSent(waited: number): AlmanacError {
  const message = `the call was not sent, because it waited ${Math.round(waited)} ms behind this client's other calls`;
  const remedy =
    "the cluster is overloaded or unavailable: check `almanac cluster status`, " +
    "make fewer calls at once, or allow them more time";
  return new AlmanacError("deadline_exceeded", message, { remedy });
}
