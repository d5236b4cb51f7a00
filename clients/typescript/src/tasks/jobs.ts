import { inspect } from "node:util";
import {
  create,
  type DescMessage,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
} from "@bufbuild/protobuf";
import { decodeArgs } from "../core/arguments.js";
import { shareAcrossCopies } from "../core/copies.js";
import { AlmanacError, hasReason, invalid } from "../core/errors.js";
import { checkOptions } from "../core/options.js";
import { checkText, encodeKey, enumName, type Optional } from "../core/values.js";
import {
  type CancelOptions,
  EventData,
  formatHandle,
  type Handle,
  taskHeader,
  workflowPrefix,
} from "../events/events.js";
import { HeaderSchema, StoredEventSchema } from "../gen/almanac/v1/events_pb.js";
import * as api from "../gen/almanac/v1/jobs_pb.js";
import type { CallOptions, Policy } from "../transport/call.js";
import type { Backend } from "./backend.js";
import { group } from "./format.js";
import { TaskHandle } from "./handle.js";

const retriableStates = ["dead", "backoff", "snoozed"] as const;
const cancellableStates = ["pending", "ready", "running", "backoff", "snoozed"] as const;
const countableStates = [...cancellableStates, "dead"] as const;
const listableStates = [...countableStates, "succeeded", "expired"] as const;

type ListableState = (typeof listableStates)[number];

/** Selects jobs of a queue. The state is required, so that a mistake never selects all jobs. */
export type JobSelector<State extends ListableState = (typeof countableStates)[number]> = {
  /** One or more states. Only `list` takes "succeeded" or "expired", and only alone. */
  readonly state: State | readonly State[];
} & Optional<{
  /** The name of a task or a workflow. The default is all of them. */
  task: string;
  /** An ordering key. The default is all jobs, with or without one. */
  key: string;
}>;

/** The result of a bulk change. It omits a batch whose response was lost. */
export interface JobsChanged {
  readonly changed: number;
  /** The started workflows that were asked to cancel, and may still clean up. `changed` omits them. */
  readonly cancelling: number;
  /** The jobs that matched but were left alone, by a reason such as "gone" or "retry_list_full". */
  readonly left: Readonly<Record<string, number>>;
}

/** A bulk change has stopped at a failed request, whose reason it has. Another call changes the remaining jobs. */
export class JobsChangeError extends AlmanacError {
  override name = "JobsChangeError";

  constructor(
    cause: AlmanacError,
    /** The result of the batches that were completed. */
    readonly completed: JobsChanged,
  ) {
    const { reason, message, remedy, retryAfter } = cause;
    super(reason, `the change has stopped after ${completed.changed} jobs: ${message}`, { remedy, retryAfter, cause });
  }
}
shareAcrossCopies(JobsChangeError, "JobsChangeError");

/** A job as `queue.jobs.list` has found it. */
export class ListedJob extends EventData implements Handle {
  readonly partition: number;
  readonly handle: string;
  /** The name of the task or workflow; empty if the job lacks one. */
  readonly task: string;
  readonly workflow: boolean;
  readonly state: ListableState;
  readonly failures: number;
  /** The last error; may be empty. */
  readonly error: string;
  readonly #client: Backend;
  readonly #queue: string;

  /** @internal */
  constructor(client: Backend, queue: string, job: api.Job) {
    const event = job.event ?? create(StoredEventSchema);
    super(event);
    // Invalid text in one job's header must not end the whole list.
    const header = Buffer.from(this.headers[taskHeader] ?? []).toString();
    this.partition = event.partition;
    this.handle = formatHandle(event.handle);
    this.workflow = header.startsWith(workflowPrefix);
    this.task = this.workflow ? header.slice(workflowPrefix.length) : header;
    this.state = enumName(api.JobState, job.state);
    this.failures = job.failures;
    this.error = job.error;
    this.#client = client;
    this.#queue = queue;
  }

  /** Returns the arguments of the enqueue. It throws if the payload is invalid. */
  args(): unknown[] {
    return decodeArgs(this.payload);
  }

  /** Follows the newest job with this ID and key. It is undefined for a job without an ID, such as a cron run. */
  get taskHandle(): TaskHandle | undefined {
    return this.id === "" ? undefined : new TaskHandle(this.#client, this.#queue, this.id, this.key || undefined);
  }
}

/**
 * Counts, lists and changes the jobs of a queue. A call makes as many requests as it needs, and its
 * `timeout` limits each of them. It does not create the queue, and finds no jobs in one that is missing.
 */
export class Jobs {
  readonly #client: Backend;
  readonly #topic: string;

  /** @internal */
  constructor(client: Backend, topic: string) {
    this.#client = client;
    this.#topic = topic;
  }

  async count(options: JobSelector & CallOptions): Promise<number> {
    const request = this.#request("count", countableStates, options);
    let count = 0;
    do {
      const page = await this.#call(api.Jobs.method.count, request, policy("read", request, options));
      count += Number(page.count);
      request.token = page.token;
    } while (request.token.length > 0);
    return count;
  }

  /** Streams the jobs. One that changes its state meanwhile may appear twice, or not at all. */
  async *list(options: JobSelector<ListableState> & CallOptions): AsyncGenerator<ListedJob, void> {
    const request = this.#request("list", listableStates, options);
    do {
      const page = await this.#call(api.Jobs.method.list, request, policy("read", request, options));
      for (const job of page.jobs) yield new ListedJob(this.#client, this.#topic, job);
      request.token = page.token;
    } while (request.token.length > 0);
  }

  /** Makes the jobs ready now. A dead one gets all its attempts again. It can throw a JobsChangeError. */
  async retry(options: JobSelector<(typeof retriableStates)[number]> & CallOptions): Promise<JobsChanged> {
    return this.#change(api.JobAction.RETRY, this.#request("retry", retriableStates, options), options);
  }

  /** Deletes dead jobs, like `almanac dlq purge`. Cancel the others instead. It can throw a JobsChangeError. */
  async delete(options: JobSelector<"dead"> & CallOptions): Promise<JobsChanged> {
    return this.#change(api.JobAction.PURGE, this.#request("delete", ["dead"], options), options);
  }

  /** Cancels the jobs, as their handles would. Delete dead jobs instead. It can throw a JobsChangeError. */
  async cancel(
    options: JobSelector<(typeof cancellableStates)[number]> & CancelOptions & CallOptions,
  ): Promise<JobsChanged> {
    return this.#change(api.JobAction.CANCEL, this.#request("cancel", cancellableStates, options), options);
  }

  async #change(action: api.JobAction, first: Request, options: CancelOptions & CallOptions): Promise<JobsChanged> {
    const request = { ...first, action, force: options.force ?? false };
    const total = { changed: 0, cancelling: 0, left: {} as Record<string, number> };
    try {
      do {
        const batch = await this.#call(api.Jobs.method.change, request, policy("idempotent", request, options));
        total.changed += Number(batch.changed);
        total.cancelling += Number(batch.cancelling);
        for (const { reason, count } of batch.left) total.left[reason] = (total.left[reason] ?? 0) + Number(count);
        request.token = batch.token;
      } while (request.token.length > 0);
    } catch (error) {
      throw error instanceof AlmanacError ? new JobsChangeError(error, total) : error;
    }
    return total;
  }

  /** Returns an empty response for a queue that does not exist yet. */
  async #call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    call: Policy & CallOptions,
  ): Promise<MessageShape<O>> {
    const { connection } = this.#client;
    try {
      return await connection.call(method, request, call);
    } catch (error) {
      if (!hasReason(error, "not_found")) throw error;
    }
    // If there are jobs, either the queue has just been created, or its producer may not create the group.
    return (await this.#hasEvents(call)) ? connection.call(method, request, call) : create(method.output);
  }

  async #hasEvents({ signal, timeout }: CallOptions): Promise<boolean> {
    try {
      for await (const _ of this.#client.listEvents(this.#topic, { state: "all", signal, timeout })) return true;
    } catch (error) {
      if (!hasReason(error, "not_found")) throw error;
    }
    return false;
  }

  /** Checks a call, and returns its first request. */
  #request(
    method: Method,
    allowed: readonly ListableState[],
    options: JobSelector<ListableState> & CallOptions,
  ): Request {
    checkOptions(method === "cancel" ? "jobs.cancel" : "a call on jobs", options);
    const states = encodeStates(method, allowed, options?.state);
    const task = checkFilter(method, "task", options);
    const key = checkFilter(method, "key", options);
    const selector = create(api.JobSelectorSchema, { states });
    // The cluster matches the header with a workflow of that name too.
    if (task !== undefined) selector.headers = [create(HeaderSchema, { name: taskHeader, value: encodeKey(task) })];
    if (key !== undefined) selector.orderingKey = encodeKey(key);
    return { topic: this.#topic, group, selector, token: new Uint8Array() };
  }
}

type Method = "count" | "list" | "retry" | "cancel" | "delete";

/** The call for the states that a method refuses. */
const alternatives: Partial<Record<Method, string>> = {
  cancel: ", or use jobs.delete for dead jobs",
  delete: ", or use jobs.cancel for unfinished jobs",
};

/** The fields that all requests of the service Jobs share. */
interface Request {
  readonly topic: string;
  readonly group: string;
  readonly selector: api.JobSelector;
  token: Uint8Array;
}

/** A later request waits for a rate limit, because giving up would lose the earlier ones. */
function policy(kind: Policy["kind"], { token }: Request, options: CallOptions): Policy & CallOptions {
  return { kind, signal: options.signal, timeout: options.timeout, patient: token.length > 0 };
}

function encodeStates(
  method: Method,
  allowed: readonly ListableState[],
  stated: ListableState | readonly ListableState[],
): api.JobState[] {
  const states = [stated].flat();
  if (states.length === 0 || states.some((state) => !allowed.includes(state))) {
    const remedy = `set state to one or more of: ${allowed.join(", ")}${alternatives[method] ?? ""}`;
    throw invalid(`jobs.${method} cannot select the state ${inspect(stated)}`, remedy);
  }
  return states.map((state) => api.JobState[state.toUpperCase() as Uppercase<ListableState>]);
}

/** Returns undefined if the selector does not filter by that field. */
function checkFilter(method: Method, name: "task" | "key", selector: JobSelector<ListableState>): string | undefined {
  const value = selector[name];
  // A value that the caller has lost must not extend a change to all jobs.
  const changesJobs = method !== "count" && method !== "list";
  const lost = changesJobs && name in selector && value === undefined;
  if (value === "" || lost) {
    throw invalid(
      `jobs.${method} cannot select the ${name} ${inspect(value)}`,
      `name a ${name}, or omit it to select all`,
    );
  }
  return value === undefined ? undefined : checkText(name, value);
}
