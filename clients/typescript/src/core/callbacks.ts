import { types } from "node:util";
import { invalid } from "./errors.js";

const isGenerator = "the function must not be or return a generator, because its code would not run";

/** Rejects an unusable handler before it has failed any job. */
export function checkHandler(handler: unknown): void {
  if (typeof handler !== "function") throw invalid("a worker needs a topic, a group and a handler function");
  if (types.isGeneratorFunction(handler)) throw invalid(isGenerator);
}

/** Checks the result of an application's function, to make sure that the function has run. */
export function checkResult<T>(result: T): T {
  if (types.isGeneratorObject(result)) throw invalid(isGenerator);
  return result;
}
