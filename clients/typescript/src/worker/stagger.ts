import { settlesWithin } from "../core/clock.js";

/** Each running setup needs a connection. */
const maxConcurrent = 16;
/** A setup that waits for an unavailable range holds up a later one for this long. */
const patience = 2000;

/** Starts the setups of a worker in order, and only a few at a time. */
export function stagger(setups: (() => Promise<void>)[]): Promise<void>[] {
  const lanes: Promise<unknown>[] = [];
  return setups.map((setUp, i) => {
    const previous = lanes[i % maxConcurrent];
    const ended = previous ? previous.then(setUp) : setUp();
    lanes[i % maxConcurrent] = Promise.resolve(previous).then(() => settlesWithin(ended, patience));
    return ended;
  });
}
