import { hasReason } from "../core/errors.js";
import { GiveUp, Retry, Snooze } from "../core/verdicts.js";
import { snoozeUnsupported } from "../worker/failures.js";
import type { Job } from "../worker/job.js";
import { type Run, runHandler } from "../worker/runners.js";
import type { Answer } from "../worker/updater.js";
import { type Success, type Verdict, WorkflowAttempt } from "./attempt.js";
import { argumentMismatch } from "./errors.js";
import { Execution } from "./execution.js";
import { Flow, type StepAttempts } from "./flow.js";
import type { Entry } from "./history.js";
import { StepLimits } from "./limits.js";
import { RecordView } from "./record.js";
import { replay } from "./replay.js";
import { writeRestart } from "./restart.js";
import { HistoryWriter } from "./writer.js";

/** A workflow's function, bound to its arguments. */
type Body = (flow: Flow) => unknown;

/** Binds the function to the arguments in a payload. It throws if they are invalid. */
type Bind = (payload: Uint8Array) => Promise<Body>;

/** A delivery of a workflow, and what its queue knows about it. */
export interface WorkflowJob {
  readonly job: Job;
  readonly keyspace: string;
  readonly attempts: StepAttempts;
  readonly hasParse: boolean;
  /** Returns the shortest delay that the job's settings allow after a number of failures. */
  shortestBackoff(failures: number): number;
  /** Runs the attempt inside the worker's middleware, and passes it the function. */
  around(attempt: (bind: Bind) => Promise<unknown>): Promise<unknown>;
}

/** Runs one attempt as the handler of a task, which stores the progress and the result. */
export async function runWorkflow(workflow: WorkflowJob, run: Run): Promise<Answer | undefined> {
  let unfinished: Extract<Verdict, { error: unknown }> | undefined;
  let success: Success | undefined;
  const next = async (bind: Bind): Promise<unknown> => {
    const verdict = await attempt(workflow, run, bind).catch((error) => ({
      error: hasReason(error, "unimplemented") ? snoozeUnsupported(workflow.job, error) : error,
    }));
    unfinished = "error" in verdict ? verdict : undefined;
    run.workflowError = unfinished && { error: unfinished.error, excused: unfinished.record !== undefined };
    if ("error" in verdict) throw verdict.error;
    success = verdict;
    return verdict.value;
  };

  // A middleware that swallows or wraps an error must not end a workflow halfway, or revive a dead one.
  try {
    const answer = await runHandler(workflow.job, run, workflow.keyspace, () => workflow.around(next), true);
    if (!unfinished) return success ? finishOf(answer, success) : answer;
  } catch (error) {
    if (!unfinished) throw error;
    const choosesDelay = error instanceof Retry && !isVerdict(unfinished.error);
    if ((isVerdict(error) || choosesDelay) && !unfinished.record) throw error;
    if (![error, Object(error).cause].includes(unfinished.error)) run.onError(error);
  }
  const { error, record } = unfinished;
  if (!record) throw error;
  if (!record.restart) return { record };
  await writeRestart(run.lease, record);
  return undefined;
}

/** Reports whether an error makes the worker do something other than retry the job as failed. */
function isVerdict(error: unknown): boolean {
  return error instanceof Snooze || error instanceof GiveUp;
}

/** Adds the received signals to the write that stores a workflow's result. */
function finishOf(answer: Answer, { finish, warning }: Success): Answer {
  return "record" in answer ? { record: { ...answer.record, finish }, warning } : answer;
}

/** Binds the function to the arguments of its current run. */
async function bindArguments(job: Job, history: readonly Entry[], bind: Bind): Promise<Body> {
  const restart = history[0]?.restart;
  try {
    return await bind(restart ? Buffer.from(JSON.stringify(restart.args ?? {})) : job.payload);
  } catch (error) {
    if (history.length === 0) throw error;
    // The workflow may have had effects, so it must stay alive until a deploy mends it.
    throw argumentMismatch(error);
  }
}

async function attempt(workflow: WorkflowJob, run: Run, bind: Bind): Promise<Verdict> {
  const { job, keyspace, attempts, hasParse } = workflow;
  const { lease, stopping, onError } = run;
  const view = await RecordView.load(lease);
  const { history } = view;
  const body = await bindArguments(job, history, bind);
  const execution = new Execution(history);
  const writer = new HistoryWriter(lease, execution, view, keyspace, onError);

  const flow = new Flow(job, writer, attempts, hasParse);
  void execution.run(() => flow.run(body));
  try {
    await replay(writer, history, run);
  } catch (error) {
    // After late misuse, the corrected code need not end at the same place.
    if (error instanceof GiveUp && history.at(-1)?.ended) await writer.forget([]);
    throw error;
  }
  const noteOrigin = (error: unknown, step: string): void => job.steps?.noteOrigin(error, step);
  const excuseTimeout = (): void => {
    run.timeoutExcused = true;
  };
  const shortestBackoff = (): number => workflow.shortestBackoff(job.failures + 1);
  const limits = new StepLimits(run, () => view.cancelling && !execution.cancelled);
  return new WorkflowAttempt(
    { stopping, onError, noteOrigin, excuseTimeout, limits, shortestBackoff, unanswered: job.unanswered },
    writer,
  ).run();
}
