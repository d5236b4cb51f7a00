import { types } from "node:util";
import { warnOnce } from "./warnings.js";

/** Like JSON.stringify, but it keeps the contents of a Set or a Map, and warns about other losses. */
export function toJson(value: unknown): string | undefined {
  const json: string | undefined = JSON.stringify(value);
  // A replacer is several times slower, and a lost value becomes one of these two.
  if (!json || !/\{\}|null/.test(json)) return json;
  try {
    return JSON.stringify(value, keepContents);
  } catch {
    warnLost("a Set or Map with a BigInt or a cycle", "{}");
    return json;
  }
}

function keepContents(this: Record<string, unknown>, name: string, value: unknown): unknown {
  if (types.isSet(value)) return [...value];
  if (types.isMap(value)) {
    const entries = [...(value as Map<string, unknown>)];
    const object = Object.fromEntries(entries.filter(([key]) => typeof key !== "object"));
    if (Object.keys(object).length === entries.length) return object;
    warnLost("a Map whose keys are not distinct texts or numbers", "{}");
  } else if (typeof value === "number" && !Number.isFinite(value)) {
    warnLost(`${value}`, "null");
  } else if (value === null && types.isDate(this[name])) {
    warnLost("an invalid Date", "null");
  } else if (hidesContents(value)) {
    warnLost(`an instance of ${value.constructor.name || "an iterator"}`, "{}");
  }
  return value;
}

/** Recognizes promises, errors, regular expressions and classes with only private fields. */
function hidesContents(value: unknown): value is object {
  if (typeof value !== "object" || value === null || Array.isArray(value) || types.isBoxedPrimitive(value))
    return false;
  return Object.keys(value).length === 0 && value.constructor !== undefined && value.constructor.name !== "Object";
}

function warnLost(what: string, stored: string): void {
  warnOnce(`a value contains ${what}, which is stored as ${stored}; await it, or convert it to plain data`);
}
