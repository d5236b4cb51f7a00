import { settlesWithin } from "../core/clock.js";

/** Each running setup needs a connection. */
const maxConcurrent = 16;
/** A setup that waits for an unavailable range holds up a later one for this long. */
const patience = 2000;

/** Starts the setups of a worker in order, and only a few at a time. A setup can make way before it ends. */
export function stagger(setups: ((makeWay: () => void) => Promise<void>)[]): Promise<void>[] {
  const lanes: Promise<unknown>[] = [];
  return setups.map((setUp, i) => {
    const previous = lanes[i % maxConcurrent];
    const { promise: madeWay, resolve: makeWay } = Promise.withResolvers<void>();
    const ended = previous ? previous.then(() => setUp(makeWay)) : setUp(makeWay);
    ended.then(makeWay, makeWay);
    lanes[i % maxConcurrent] = Promise.resolve(previous).then(() => settlesWithin(madeWay, patience));
    return ended;
  });
}
