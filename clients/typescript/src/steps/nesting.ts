import { AsyncLocalStorage } from "node:async_hooks";
import { checkResult } from "../core/callbacks.js";
import { AlmanacError, invalid } from "../core/errors.js";
import { warnOnce } from "../core/warnings.js";
import { withOrigin } from "../events/origin.js";
import { checkUsage, markMisuse } from "./permanent.js";

// A call inside a step is an error: a replay would skip it, and a workflow's sleep would wait for
// that step. The owner is the attempt, because a step may run the jobs of another worker.

/** What a step offers to the code that runs inside it. */
export interface StepContext {
  readonly idempotencyKey: string;
  /** Only a step with a time limit of its own has one. */
  readonly signal: AbortSignal | undefined;
}

interface StepScope {
  readonly owner: object;
  readonly name: string;
  readonly context: StepContext;
  running: boolean;
}

/** A workflow's function outside its steps. */
interface WorkflowScope {
  warnOnce: ((warning: Error) => void) | undefined;
}

const scopes = new AsyncLocalStorage<Partial<StepScope & WorkflowScope>>();

/** Runs a workflow's function, so that an enqueue outside its steps can be detected. */
export function watchEnqueues(body: () => unknown, warn: (warning: Error) => void): unknown {
  return scopes.run({ warnOnce: warn }, body);
}

/** Warns if a workflow's function is enqueuing a task outside a step. */
export function noteEnqueue(task: string): void {
  const scope = scopes.getStore();
  const warn = scope?.warnOnce;
  if (!warn) return;
  scope.warnOnce = undefined; // The listener may itself enqueue a job.
  const message = `the workflow enqueues "${task}" outside a step, so every replay does it again`;
  warn(new AlmanacError("enqueue_outside_step", message, { remedy: "move the call into flow.step" }));
}

/** Wraps a step's function, so that the calls inside it can be detected. */
export function enclose<A>(
  owner: object,
  name: string,
  run: (argument: A) => unknown,
): (argument: A, context: StepContext) => Promise<unknown> {
  if (typeof run !== "function") throw markMisuse(invalid(`the step "${name}" needs a function`));
  return async (argument, context) => {
    const step = { owner, name, context, running: true };
    try {
      const result = await scopes.run(step, () => withOrigin(context.idempotencyKey, () => run(argument)));
      return checkUsage(() => checkResult(result));
    } finally {
      step.running = false;
    }
  };
}

/** Returns the name of the owner's step whose function is making the current call, if any is. */
export function currentStep(owner: object): string | undefined {
  const step = scopes.getStore();
  return step?.owner === owner && step.running ? step.name : undefined;
}

const misplacedSignal =
  "flow.signal was read in the context of another step or job, as in the callback of a shared limiter, so it misses " +
  "the timeout of its own step; begin the step with `const { signal } = flow`, and use that signal";

/** Returns the signal of the owner's step that is making the current call, if it has one. */
export function stepSignal(owner: object): AbortSignal | undefined {
  const step = scopes.getStore();
  // Limiters such as p-queue run a callback in the context of the caller that has preceded it.
  const inOwnStep = step?.owner === owner && step.running;
  const inFunction = step !== undefined && step.owner === undefined;
  if (!inOwnStep && !inFunction) warnOnce(misplacedSignal);
  return step?.owner === owner ? step.context?.signal : undefined;
}

export function checkNotNested(owner: object, name: string): void {
  const outer = currentStep(owner);
  if (outer) throw invalid(`"${name}" is inside the step "${outer}"`, "move it out of that step's function");
}
