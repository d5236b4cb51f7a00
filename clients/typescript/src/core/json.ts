import { types } from "node:util";
import { warnOnce } from "./warnings.js";

/** Like JSON.stringify, but it keeps the contents of a Set or a Map, and warns about other losses. */
export function toJson(value: unknown): string | undefined {
  try {
    return JSON.stringify(value, keepContents);
  } catch {
    const json = JSON.stringify(value); // It throws again if the cause lies elsewhere.
    warnLost("a Set or Map with a BigInt or a cycle", "{}");
    return json;
  }
}

function keepContents(this: Record<string, unknown>, name: string, value: unknown): unknown {
  if (typeof value === "string" || typeof value === "boolean" || Number.isFinite(value)) return value;
  if (types.isSet(value)) return [...value];
  if (types.isMap(value)) {
    const entries = [...(value as Map<string, unknown>)];
    const object = Object.fromEntries(entries.filter(([key]) => typeof key !== "object"));
    if (Object.keys(object).length === entries.length) {
      if (entries.some(([key]) => typeof key !== "string")) warnLost("a Map with a key that is no string", "text");
      return object;
    }
    warnLost("a Map whose keys are not distinct texts or numbers", "{}");
  } else if (typeof value === "number") {
    warnLost(`${value}`, "null");
  } else if (value === undefined && Array.isArray(this)) {
    warnLost("undefined in an array", "null");
  } else if (value === null && types.isDate(this[name])) {
    warnLost("an invalid Date", "null");
  } else if ((typeof value === "function" || typeof value === "symbol") && name !== "") {
    warnLost(`a ${typeof value}`, "nothing");
  } else if (Object(value).type === "Buffer" && Buffer.isBuffer(this[name])) {
    warnLost("a Buffer", "an object with an array of numbers");
  } else if (types.isTypedArray(value)) {
    warnLost(`a ${value.constructor.name}`, "an object with a property for each element");
  } else if (hidesContents(value)) {
    const what = Symbol.iterator in value ? "an iterator" : `an instance of ${value.constructor.name}`;
    warnLost(what, "only its enumerable properties");
  }
  return value;
}

/** Recognizes iterators, promises, errors, regular expressions and classes with private fields. */
function hidesContents(value: unknown): value is object {
  if (typeof value !== "object" || value === null || Array.isArray(value) || types.isBoxedPrimitive(value))
    return false;
  if (value.constructor === undefined) return false;
  if (Symbol.iterator in value) return true;
  if (value.constructor.name === "Object") return false;
  return (
    types.isNativeError(value) ||
    "then" in value ||
    Object.keys(value).length === 0 ||
    hasPrivateFields(value.constructor)
  );
}

const privateFields = new WeakMap<object, boolean>();

/** No reflection shows private fields, so this looks for a use of one in the source of the class. */
function hasPrivateFields(type: unknown): boolean {
  if (typeof type !== "function") return false;
  let found = privateFields.get(type);
  if (found === undefined) {
    const source = Function.prototype.toString.call(type);
    found = /\bthis\.#\w+\b(?!\()/.test(source) || hasPrivateFields(Object.getPrototypeOf(type));
    privateFields.set(type, found);
  }
  return found;
}

function warnLost(what: string, stored: string): void {
  warnOnce(`a value contains ${what}, which is stored as ${stored}; await it, or convert it to plain data`);
}
