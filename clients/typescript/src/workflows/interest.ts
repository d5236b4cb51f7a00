import { captureCaller } from "../core/frames.js";

type Callback = ((value: unknown) => unknown) | null | undefined;

/** V8 prints the receiver of a static method either by its name or by its type. */
const combinatorFrame = /^.*\n\s*at (?:Promise|Function)\.(race|any|all|allSettled) /;

/** Returns the kind of the combinator that has called a running method `then`, if one has. */
function callerOf(then: (...args: never[]) => unknown): "race" | "join" | undefined {
  const name = combinatorFrame.exec(`${(captureCaller(then) as Error).stack}`)?.[1];
  if (name === undefined) return undefined;
  return name.startsWith("all") ? "join" : "race";
}

/** Calls `note` when a promise, or one that derives from it, enters a race. */
function onRace(promise: Promise<unknown>, note: () => void): Promise<unknown> {
  const then = (onValue: Callback, onError: Callback): Promise<unknown> => {
    if (callerOf(then) === "race") note();
    return onRace(Promise.prototype.then.call(promise, onValue, onError), note);
  };
  // biome-ignore lint/suspicious/noThenProperty: this is a promise
  return Object.defineProperty(promise, "then", { value: then });
}

const touched = new WeakSet<object>();

// An `await`, a combinator and each method of a promise read `constructor`.
const tracking = Object.create(Promise.prototype, {
  constructor: {
    get(): PromiseConstructor {
      touched.add(this);
      return Promise;
    },
  },
});

/** Prepares a promise for `isTouched`. Unlike an Interest, this is cheap enough for every step. */
export function track(promise: Promise<unknown>): Promise<unknown> {
  return Object.setPrototypeOf(promise, tracking);
}

/** Reports whether anything has waited for a tracked promise, even a race. */
export function isTouched(promise: Promise<unknown>): boolean {
  return touched.has(promise);
}

/**
 * Observes whether the function uses the promise of a receive. Whatever is not evidently a lost race
 * counts as a use, because a signal must not reach the function twice.
 */
export class Interest {
  #uses = 0;
  /** The uses by a join, or by a callback whose own promise is in no race. */
  #plainUses = 0;
  #raced = false;

  /** Whether the function has the promise's value, or will have it once there is one. */
  get used(): boolean {
    return this.#uses > 0;
  }

  /** Whether only races have waited for the promise, and it has won none. */
  get abandoned(): boolean {
    return this.#raced && !this.used;
  }

  /** Whether a function or callback waits for the promise, and may itself be in a race. */
  get wrapped(): boolean {
    return this.#uses > this.#plainUses;
  }

  /** Changes a native promise in place. A subclass would add microtasks, and so reorder a replay. */
  watch(promise: Promise<unknown>): Promise<unknown> {
    const then = (onValue: Callback, onError: Callback): Promise<unknown> => {
      const caller = callerOf(then);
      const isRace = caller === "race";
      const uses = this.#uses;
      const next = Promise.prototype.then.call(promise, isRace ? this.#enter(onValue) : onValue, onError);
      // These reads of `constructor` are no uses: that of the native method, and a race's before it.
      this.#uses = isRace ? uses - 1 : uses;
      if (!onValue) return this.watch(next); // A `catch` passes the value on.
      if (isRace) return next;
      this.#uses++;
      if (caller === "join") this.#plainUses += 2; // A join has read `constructor` too.
      // A function that returns the promise also passes two callbacks.
      if (caller === "join" || onError) return next;
      this.#plainUses++;
      return onRace(next, () => this.#plainUses--);
    };
    // An `await` does not call `then`, but it reads `constructor`.
    const get = (): PromiseConstructor => {
      this.#uses++;
      return Promise;
    };
    // biome-ignore lint/suspicious/noThenProperty: this is the prototype of a promise
    const prototype = Object.create(Promise.prototype, { then: { value: then }, constructor: { get } });
    return Object.setPrototypeOf(promise, prototype);
  }

  /** A race looks for a method `then` in a value only if that value wins. */
  #enter(resolveRace: Callback): Callback {
    this.#raced = true;
    const get = (): void => {
      this.#uses++;
    };
    return (value) => {
      const signal = Object(value);
      // biome-ignore lint/suspicious/noThenProperty: it is undefined, and only observes the race
      Object.defineProperty(signal, "then", { get, configurable: true });
      resolveRace?.(value);
      delete signal.then;
    };
  }
}
