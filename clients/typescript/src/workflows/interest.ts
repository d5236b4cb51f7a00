import { captureCaller } from "../core/frames.js";

type Callback = ((value: unknown) => unknown) | null | undefined;

/** V8 prints the receiver of a static method either by its name or by its type. */
const raceFrame = /^.*\n\s*at (Promise|Function)\.(race|any) /;

function isCalledByRace(then: (...args: never[]) => unknown): boolean {
  return raceFrame.test(`${(captureCaller(then) as Error).stack}`);
}

/** Calls `note` when a promise, or one that derives from it, enters a race. */
export function onRace(promise: Promise<unknown>, note: () => void): Promise<unknown> {
  const then = (onValue: Callback, onError: Callback): Promise<unknown> => {
    if (isCalledByRace(then)) note();
    return onRace(Promise.prototype.then.call(promise, onValue, onError), note);
  };
  // biome-ignore lint/suspicious/noThenProperty: this is a promise
  return Object.defineProperty(promise, "then", { value: then });
}

/**
 * Observes whether the function uses the promise of a receive. Whatever is not evidently a lost race
 * counts as a use, because a signal must not reach the function twice.
 */
export class Interest {
  #uses = 0;
  #raced = false;

  /** Whether the function has the promise's value, or will have it once there is one. */
  get used(): boolean {
    return this.#uses > 0;
  }

  /** Whether only races have waited for the promise, and it has won none. */
  get abandoned(): boolean {
    return this.#raced && !this.used;
  }

  /** Changes a native promise in place. A subclass would add microtasks, and so reorder a replay. */
  watch(promise: Promise<unknown>): Promise<unknown> {
    const then = (onValue: Callback, onError: Callback): Promise<unknown> => {
      const isRace = isCalledByRace(then);
      const uses = this.#uses;
      const next = Promise.prototype.then.call(promise, isRace ? this.#enter(onValue) : onValue, onError);
      // These reads of `constructor` are no uses: that of the native method, and a race's before it.
      this.#uses = isRace ? uses - 1 : uses;
      if (!onValue) return this.watch(next); // A `catch` passes the value on.
      if (!isRace) this.#uses++;
      return next;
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
