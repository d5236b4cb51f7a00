import { captureCaller } from "../core/frames.js";

type Callback = ((value: unknown) => unknown) | null | undefined;

/** V8 prints the receiver of a static method either by its name or by its type. */
const combinatorFrame = /^.*\n\s*at (?:Promise|Function)\.(race|any|all|allSettled) /;

/** Returns the kind of the combinator that has called a running method `then`, if one has. */
function callerOf(then: (...args: never[]) => unknown): "race" | "join" | undefined {
  // One frame is cheap to print, and the application's own limit may be 0.
  const { stackTraceLimit } = Error;
  Reflect.set(Error, "stackTraceLimit", 1);
  const site = captureCaller(then) as Error;
  Reflect.set(Error, "stackTraceLimit", stackTraceLimit);
  const name = combinatorFrame.exec(`${site.stack}`)?.[1];
  if (name === undefined) return undefined;
  return name.startsWith("all") ? "join" : "race";
}

const touched = new WeakSet<object>();
const raceListeners = new WeakMap<object, () => void>();

function trackedThen(this: Promise<unknown>, onValue: Callback, onError: Callback): Promise<unknown> {
  const noteRace = raceListeners.get(this) as () => void;
  if (callerOf(trackedThen) === "race") noteRace();
  return track(Promise.prototype.then.call(this, onValue, onError), noteRace);
}

const tracking = Object.create(Promise.prototype, {
  // An `await`, a combinator and each method of a promise read `constructor`.
  constructor: {
    get(): PromiseConstructor {
      touched.add(this);
      return Promise;
    },
  },
  // biome-ignore lint/suspicious/noThenProperty: this is the prototype of a promise
  then: { value: trackedThen },
});

/**
 * Prepares a promise for `isTouched`, and calls `noteRace` when it enters a race, or one that its
 * methods derive from it does. Unlike an Interest, this is cheap enough for every step.
 */
export function track(promise: Promise<unknown>, noteRace: () => void): Promise<unknown> {
  raceListeners.set(promise, noteRace);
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
  readonly #noteRace: () => void;

  /** It calls `noteRace` as `track` does. */
  constructor(noteRace: () => void) {
    this.#noteRace = noteRace;
  }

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
      if (isRace) this.#noteRace();
      const uses = this.#uses;
      const next = Promise.prototype.then.call(promise, isRace ? this.#enter(onValue) : onValue, onError);
      // These reads of `constructor` are no uses: that of the native method, and a race's before it.
      this.#uses = isRace ? uses - 1 : uses;
      if (!onValue) return this.watch(next); // A `catch` passes the value on.
      if (isRace) return next;
      this.#uses++;
      if (caller === "join") this.#plainUses += 2; // A join has read `constructor` too.
      // A function that returns the promise also passes two callbacks.
      if (caller === "join" || onError) return track(next, this.#noteRace);
      this.#plainUses++;
      return track(next, () => {
        this.#plainUses--;
        this.#noteRace();
      });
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
