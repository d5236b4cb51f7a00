import { checkResult } from "../core/callbacks.js";
import { invalid } from "../core/errors.js";
import { type StepContext, type StepScope, scopes } from "../core/scopes.js";
import { withOrigin } from "../events/origin.js";
import { checkUsage, markMisuse } from "./permanent.js";

// A call inside a step is an error: a replay would skip it, and a workflow's sleep would wait for
// that step. The owner is the attempt, because a step may run the jobs of another worker.

/** The steps of each owner whose functions have not returned. */
const runningSteps = new WeakMap<object, Set<StepScope>>();

/** Wraps a step's function, so that the calls inside it can be detected. */
export function enclose<A>(
  owner: object,
  name: string,
  run: (argument: A) => unknown,
): (argument: A, context: StepContext) => Promise<unknown> {
  if (typeof run !== "function") throw markMisuse(invalid(`the step "${name}" needs a function`));
  return async (argument, context) => {
    const step = { owner, name, context, running: true };
    const siblings = runningSteps.getOrInsertComputed(owner, () => new Set());
    siblings.add(step);
    try {
      const result = await scopes.run(step, () => withOrigin(context.idempotencyKey, () => run(argument)));
      return checkUsage(() => checkResult(result));
    } finally {
      step.running = false;
      siblings.delete(step);
    }
  };
}

/** Returns the name of the owner's step whose function is making the current call, if any is. */
export function currentStep(owner: object): string | undefined {
  const step = scopes.getStore();
  return step?.owner === owner && step.running ? step.name : undefined;
}

/**
 * Returns the signal of the owner's step that is making the current call, if it has one. It throws if
 * it cannot tell the step, and the answer depends on that.
 */
export function stepSignal(owner: object): AbortSignal | undefined {
  const scope = scopes.getStore();
  if (scope?.owner === owner && scope.running !== false) return scope.context?.signal;
  // Limiters such as p-queue run a callback in the context of the caller that has preceded it.
  const candidates = new Set(Array.from(runningSteps.get(owner) ?? [], ({ context }) => context.signal));
  if (candidates.size > 1) {
    throw invalid(
      "flow.signal was read in the context of another step or job, as in the callback of a shared limiter",
      "begin the step with `const { signal } = flow`, and use that signal",
    );
  }
  return candidates.values().next().value;
}

export function checkNotNested(owner: object, name: string): void {
  const outer = currentStep(owner);
  if (outer) throw invalid(`"${name}" is inside the step "${outer}"`, "move it out of that step's function");
}
