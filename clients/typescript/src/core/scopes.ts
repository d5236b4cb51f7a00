import { AsyncLocalStorage } from "node:async_hooks";
import { AlmanacError } from "./errors.js";

// Tells whether the current call comes from a step, or from a workflow's function outside its steps.

/** What a step offers to the code that runs inside it. */
export interface StepContext {
  readonly idempotencyKey: string;
  /** Only a step with a time limit of its own has one. */
  readonly signal: AbortSignal | undefined;
}

export interface StepScope {
  readonly owner: object;
  readonly name: string;
  readonly context: StepContext;
  running: boolean;
}

/** A workflow's function outside its steps. */
interface FunctionScope {
  readonly owner: object;
  /** It is false for a run that 0.5.0 has begun. */
  readonly strict: boolean;
  /** Stops the workflow, and throws. It returns only if the function has ended. */
  readonly reject: (misuse: Error) => void;
}

export const scopes = new AsyncLocalStorage<Partial<StepScope & FunctionScope>>();

/** Runs a workflow's function, so that an effect outside its steps can be detected. */
export function encloseFunction(scope: FunctionScope, body: () => unknown): unknown {
  return scopes.run(scope, body);
}

/** Runs the client's own work for a function. The hooks that it may call are no part of that function. */
export function outsideFunction(run: () => void): void {
  scopes.run({}, run);
}

/** Throws if a workflow's function is enqueuing a task outside a step. */
export function checkEnqueue(task: string): void {
  rejectOutsideStep(`enqueues "${task}"`, "task.enqueue");
}

/** Like `checkEnqueue`, but it lets the runs of 0.5.0 finish, because that release did not warn about these calls. */
export function checkEffect(effect: string, method: string): void {
  if (scopes.getStore()?.strict) rejectOutsideStep(effect, method);
}

function rejectOutsideStep(effect: string, method: string): void {
  const reject = scopes.getStore()?.reject;
  if (!reject) return;
  const message = `the workflow ${effect} outside a step, so every replay would do it again`;
  const remedy = `write await flow.step(name, () => ${method}(...))`;
  reject(new AlmanacError("enqueue_outside_step", message, { remedy }));
}
