import { inspect } from "node:util";
import { invalid } from "./errors.js";

export function isAsyncIterable<T>(list: Iterable<T> | AsyncIterable<T>): list is AsyncIterable<T> {
  return Symbol.asyncIterator in Object(list);
}

/** Is like Array.from, which would take a promise or any other object for an empty list. */
export function mapList<T, Mapped>(call: string, list: Iterable<T>, map: (item: T) => Mapped): Mapped[] {
  if (Symbol.iterator in Object(list)) return Array.from(list, map);
  const remedy = isAsyncIterable(list)
    ? 'collect it first, as in await flow.step("list", () => Array.fromAsync(items))'
    : "pass an array, and await a promise first";
  throw invalid(`${call} needs a list, but got ${inspect(list, { depth: -1 })}`, remedy);
}
