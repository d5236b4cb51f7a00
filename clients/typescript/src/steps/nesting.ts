import { AsyncLocalStorage } from "node:async_hooks";
import { checkResult } from "../core/callbacks.js";
import { invalid } from "../core/errors.js";

// A call inside a step is an error: a sleep there would wait for that step, and a replay would skip it.
// The owner is the attempt, because a step may run the jobs of another worker.

const enclosingStep = new AsyncLocalStorage<{ owner: object; name: string; running: boolean }>();

/** Wraps a step's function, so that the calls inside it can be detected. */
export function enclose<A>(
  owner: object,
  name: string,
  run: (argument: A) => unknown,
): (argument: A) => Promise<unknown> {
  if (typeof run !== "function") throw invalid(`the step "${name}" needs a function`);
  return async (argument) => {
    const step = { owner, name, running: true };
    try {
      return checkResult(await enclosingStep.run(step, run, argument));
    } finally {
      step.running = false;
    }
  };
}

/** Returns the name of the owner's step whose function is making the current call, if any is. */
export function currentStep(owner: object): string | undefined {
  const step = enclosingStep.getStore();
  return step?.owner === owner && step.running ? step.name : undefined;
}

export function checkNotNested(owner: object, name: string): void {
  const outer = currentStep(owner);
  if (outer) throw invalid(`"${name}" is inside the step "${outer}"`, "move it out of that step's function");
}
