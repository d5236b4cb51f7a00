import { invalid } from "./errors.js";
import { type JsonRules, toJson, toJsonAgain } from "./json.js";
import { decodeStored } from "./stored.js";

// The payload of a task or a workflow, which all clients share. docs/reference/jobs.md specifies it.

/** With "stored", it reproduces a published payload, and so must not refuse its values. */
export function encodeArgs(args: readonly unknown[], rules: JsonRules | "stored" = {}): Uint8Array {
  // JSON would turn an omitted argument into null, which defeats a parameter's default.
  const stated = args.slice(0, args.findLastIndex((arg) => arg !== undefined) + 1);
  if (stated.includes(undefined)) {
    throw invalid("only the last arguments may be undefined, because JSON would make it null; pass a value instead");
  }
  const call = { args: stated };
  if (rules === "stored") return Buffer.from(toJsonAgain(call));
  // A replay finds its children by the hashes of their payloads, so every release must encode them alike.
  return Buffer.from(toJson("the arguments", call, { ...rules, repeatable: true }));
}

/** Keyword arguments become one more argument. */
export function decodeArgs(payload: Uint8Array): unknown[] {
  if (payload.length === 0) return [];
  const call: unknown = decodeStored(payload);
  if (!isObject(call)) throw new TypeError('the payload must be an object such as {"args": [17]}');
  const { args = [], kwargs = {}, ...others } = call;
  const [other] = Object.keys(others);
  if (other !== undefined) throw new TypeError(`the payload may have only "args" and "kwargs", but has "${other}"`);
  if (!Array.isArray(args)) throw new TypeError('"args" must be an array');
  if (!isObject(kwargs)) throw new TypeError('"kwargs" must be an object');
  return Object.keys(kwargs).length > 0 ? [...args, kwargs] : args;
}

function isObject(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
