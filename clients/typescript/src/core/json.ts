import { inspect, types } from "node:util";
import { AlmanacError, hasReason, invalid } from "./errors.js";
import { temporalType } from "./temporal.js";

/** A part of a value that JSON would damage, and what to pass instead. */
type Loss = readonly [part: string, remedy: string];

const plainData =
  "pass only the fields that you need, such as the .rows of a query's result, or give the class a method toJSON; an unused result can be void";

export interface JsonRules {
  /** Lets undefined in an array become null. */
  readonly allowVoid?: boolean;
  /** Is set if the reader would get text in place of a Temporal value, and read undefined from its fields. */
  readonly rejectTemporal?: boolean;
  /** Omits the message of a StepError, as `toJsonAgain` does. */
  readonly repeatable?: boolean;
}

/**
 * Is like JSON.stringify, but it keeps the contents of a Set or a Map, and rejects whatever JSON would
 * damage. `what` names the value in errors.
 */
export function toJson(what: string, value: unknown, rules: JsonRules = {}): string {
  const { allowVoid, rejectTemporal, repeatable } = rules;
  function replace(this: Record<string, unknown>, name: string, part: unknown): unknown {
    if (typeof part === "boolean" || Number.isFinite(part)) return part;
    if (part === undefined && allowVoid) return part;
    if (typeof part === "string" && !rejectTemporal) return part;
    if (isStepError(part)) return repeatable ? part : { ...part, message: part.message };
    const loss = typeof part === "string" ? findTemporal(this[name]) : findLoss(this, name, part);
    if (!loss) return keepContents(name, part);
    const place = Array.isArray(this) ? `an array has at index ${name}` : `its member ${JSON.stringify(name)} is`;
    throw invalid(`${what} cannot be stored as JSON: ${name === "" ? "it is" : place} ${loss[0]}; ${loss[1]}`);
  }
  let json: string | undefined;
  try {
    json = JSON.stringify(value, replace);
  } catch (cause) {
    if (cause instanceof AlmanacError) throw cause;
    throw new AlmanacError("invalid_argument", `${what} cannot be stored as JSON: ${cause}`, { cause });
  }
  if (json === undefined) throw invalid(`${inspect(value, { depth: -1 })} cannot be stored as JSON (in ${what})`);
  return json;
}

/** Repeats the encoding of a stored value, which an earlier release may have accepted with losses. */
export function toJsonAgain(value: object): string {
  try {
    return JSON.stringify(value, keepContents);
  } catch {
    return JSON.stringify(value); // A Set or a Map has a BigInt or a cycle.
  }
}

function keepContents(_name: string, value: unknown): unknown {
  if (typeof value !== "object" || value === null || isPlain(value)) return value;
  if (types.isSet(value)) return [...value];
  if (!types.isMap(value)) return value;
  const entries = [...(value as Map<string, unknown>)];
  const object = Object.fromEntries(entries.filter(([key]) => typeof key !== "object"));
  return Object.keys(object).length === entries.length ? object : value;
}

/** Such an error is in the results of Promise.allSettled, and has only the data that the history stores. */
function isStepError(value: unknown): value is Error {
  return value instanceof Error && value.name === "StepError";
}

function isPlain(value: object): boolean {
  return Array.isArray(value) || Object.getPrototypeOf(value) === Object.prototype;
}

function findTemporal(value: unknown): Loss | undefined {
  const type = typeof value === "object" ? temporalType(value) : undefined;
  if (!type) return undefined;
  const remedy = `give the task a function parse that calls Temporal.${type}.from, or pass String(value)`;
  return [`a Temporal.${type}, which its handler would receive as text`, remedy];
}

/** `value` is `holder[name]` after its method `toJSON`, if it has one. */
function findLoss(holder: Record<string, unknown>, name: string, value: unknown): Loss | undefined {
  switch (typeof value) {
    case "number":
      return [`${value}`, "check the calculation, or pass null"];
    case "bigint":
      return ["a BigInt", "pass String(value), and read it with BigInt(text)"];
    case "function":
    case "symbol":
      return [`a ${typeof value}`, plainData];
    case "undefined":
      return Array.isArray(holder) ? ["undefined", "pass null, or remove the element"] : undefined;
  }
  if (value === null)
    return types.isDate(holder[name]) ? ["an invalid Date", "check its text, or pass null"] : undefined;
  const object = value as Record<string, unknown>;
  if (object.type === "Buffer" && Buffer.isBuffer(holder[name])) return lostBytes;
  return isPlain(object) ? undefined : findInstanceLoss(object);
}

const lostBytes: Loss = ["binary data", "pass bytes.toBase64(), and read it with Uint8Array.fromBase64(text)"];

function findInstanceLoss(value: Record<string, unknown>): Loss | undefined {
  if (types.isSet(value) || types.isBoxedPrimitive(value)) return undefined;
  if (types.isMap(value)) {
    const hasTextKeys = value.keys().every((key) => typeof key === "string");
    return hasTextKeys ? undefined : ["a Map with a key that is no string", "pass [...map], or use strings as keys"];
  }
  if (types.isUint8Array(value) || types.isAnyArrayBuffer(value)) return lostBytes;
  if (types.isTypedArray(value)) return [`a ${value.constructor.name}`, "pass [...array]"];
  if (typeof value.then === "function") return ["a promise", "await it"];
  // These are the errors in the results of runAll, whose fields say all that their messages do.
  if (value instanceof Error && hasReason(value, "job_failed", "too_large")) return undefined;
  if (types.isNativeError(value)) return ["an error", "pass its message"];
  const isOpaque = Object.keys(value).length === 0;
  if (isOpaque && Symbol.iterator in value) return ["an iterable", "pass [...items]"];
  const hidesState = (isOpaque && hasInternalState(value)) || hasPrivateFields(value.constructor);
  return hidesState ? [`an instance of ${value.constructor?.name} with hidden contents`, plainData] : undefined;
}

/** Tells an object such as a RegExp or a Response from the instance of a class whose fields are all unset. */
function hasInternalState(value: object): boolean {
  const prototype = Object.getPrototypeOf(value);
  if (prototype === null) return false;
  if (Object.prototype.toString.call(value) !== "[object Object]") return true;
  const members = Object.entries(Object.getOwnPropertyDescriptors(prototype));
  return members.some(([name, { get }]) => get !== undefined && name !== "__proto__");
}

const privateFields = new WeakMap<object, boolean>();

/** No reflection shows private fields, so this looks for a use of one in the source of the class. */
function hasPrivateFields(type: unknown): boolean {
  if (typeof type !== "function") return false;
  let found = privateFields.get(type);
  if (found === undefined) {
    found = usesPrivateField(Function.prototype.toString.call(type)) || hasPrivateFields(Object.getPrototypeOf(type));
    privateFields.set(type, found);
  }
  return found;
}

/** A private method, accessor or static member holds no data of an instance. */
function usesPrivateField(source: string): boolean {
  const used = new Set(source.match(/(?<=\bthis\.)#\w+/g));
  return used.values().some((name) => !new RegExp(`${name}\\s*\\(|\\bstatic\\s*${name}\\b`).test(source));
}
