import { spawn } from "node:child_process";
import type { Socket } from "node:net";
import { Almanac } from "./client.js";
import { sleep } from "./core/abort.js";
import { now, startTimer, stopTimer } from "./core/clock.js";
import { AlmanacError, hasReason } from "./core/errors.js";
import { checkOptions } from "./core/options.js";
import { temporalType } from "./core/temporal.js";
import { type Duration, epochMillis, millis, type Optional, type Time, timeField, toDate } from "./core/values.js";
import type { EventRef } from "./events/events.js";
import type { JobState } from "./events/records.js";
import { Dev, type DevAdvanceRequest } from "./gen/almanac/v1/dev_pb.js";
import { group as taskGroup } from "./tasks/format.js";
import type { TaskHandle } from "./tasks/handle.js";

export type DevNodeOptions = Optional<{
  /** The cluster's first time. The default is now. */
  at: Time;
  /**
   * The path of the program `almanac`. The default is $ALMANAC_BIN, or else the one on the PATH.
   */
  binary: string;
}>;

/** A real node that keeps its data in memory. Advancing its time does not wait for workers. */
export interface DevNode extends AsyncDisposable {
  readonly client: Almanac;
  /** The node's HTTP address, for further clients. */
  readonly endpoint: string;
  /** Returns the cluster's time. Between advances, it passes normally. */
  now(): Promise<Date>;
  /** Moves the cluster's time forward by a duration or to a time, and returns the new time. */
  advance(target: Duration | Time): Promise<Date>;
  /** Advances to the due time of the next pending event. */
  next(): Promise<Date>;
  /**
   * Waits until a job is pending, snoozed or in backoff, and advances to its next attempt. It returns
   * once the job rests again or has ended. A worker must be running.
   */
  advanceJob(topic: string, group: string, event: EventRef): Promise<JobState>;
  advanceJob(handle: TaskHandle): Promise<JobState>;
  /** Closes the client, which stops its workers, and then stops the node. */
  stop(): Promise<void>;
}

const startTimeout = 60_000;
const restTimeout = 60_000;
const restInterval = 5;

/** Runs a program until its standard input closes, so that it ends even if the test is killed. */
const endWithStdin = 'exec 3<&0; (read -r _ <&3; kill $$) 2>/dev/null & exec "$@"';

/** Starts `almanac dev` on free ports. Any number of nodes can run at once. */
export async function startDevNode(options: DevNodeOptions = {}): Promise<DevNode> {
  checkOptions("startDevNode", options);
  const { at, binary } = options;
  const program = binary ?? (process.env.ALMANAC_BIN || "almanac");
  const args = ["dev", "--listen=127.0.0.1:0", "--http=127.0.0.1:0"];
  if (at) args.push(`--at=${new Date(epochMillis(at)).toISOString()}`);
  const child = spawn("sh", ["-c", endWithStdin, "sh", program, ...args], { stdio: ["pipe", "ignore", "pipe"] });
  const closed = new Promise((resolve) => child.on("close", resolve));
  const kill = (): void => void child.stdin.destroy();

  const timer = startTimer(startTimeout, kill);
  const endpoint = await new Promise<string>((resolve, reject) => {
    let output = "";
    child.stderr.setEncoding("utf8").on("data", (text) => {
      output = (output + text).slice(-4096);
      const address = /http:\/\/(127\.0\.0\.1:\d+)\//.exec(output)?.[1];
      if (address) resolve(address);
    });
    child.on("error", reject);
    child.on("close", (status) => {
      const remedy = status === 127 ? "; install almanac, or set ALMANAC_BIN" : "";
      reject(new Error(`cannot run ${program} dev: ${output.trim()}${remedy}`));
    });
  }).finally(() => stopTimer(timer));

  // A test that forgets to stop its node still ends.
  const handles = [child, child.stdin as Socket, child.stderr as Socket];
  for (const handle of handles) handle.unref();
  const client = new Almanac({ endpoints: [endpoint] });
  const advance = async (target: DevAdvanceRequest["target"]): Promise<Date> =>
    toDate((await client.call(Dev.method.advance, { target }, { timeout: "10m" })).nowMs);
  const stop = async (): Promise<void> => {
    await client.close();
    for (const handle of handles) handle.ref();
    kill();
    await closed;
  };
  const node: DevNode = {
    client,
    endpoint,
    now: async () => toDate((await client.call(Dev.method.now, {}, { idempotent: true })).nowMs),
    advance: async (target) =>
      isTime(target)
        ? advance({ case: "toMs", value: timeField(target) })
        : advance({ case: "byMs", value: BigInt(millis(target)) }),
    next: () => advance({ case: "next", value: true }),
    advanceJob(...job: [TaskHandle] | [string, string, EventRef]) {
      const [topic, group, event] = job.length === 1 ? [job[0].queue, taskGroup, job[0]] : job;
      return advanceJob(node, () => client.getJob(topic, group, event));
    },
    stop,
    [Symbol.asyncDispose]: stop,
  };
  return node;
}

function isTime(target: Duration | Time): target is Time {
  return typeof target === "object" && temporalType(target) !== "Duration";
}

async function advanceJob(node: DevNode, getJob: () => Promise<JobState>): Promise<JobState> {
  const state = await awaitRest(getJob, new Date(0));
  if (!state.next) return state;
  // The time may have passed meanwhile, and the node rejects a target in the past.
  const remaining = state.next.getTime() - (await node.now()).getTime();
  if (remaining > 0) await node.advance(remaining);
  return awaitRest(getJob, state.next);
}

/** Waits until a job has ended, or rests beyond a time. */
async function awaitRest(getJob: () => Promise<JobState>, beyond: Date): Promise<JobState> {
  const deadline = now() + restTimeout;
  let cause: unknown;
  while (now() < deadline) {
    try {
      const state = await getJob();
      const active = state.status === "ready" || state.status === "running";
      if (!active && (!state.next || state.next > beyond)) return state;
    } catch (error) {
      if (!hasReason(error, "not_found")) throw error; // A new worker has yet to create its group.
      cause = error;
    }
    await sleep(restInterval);
  }
  const remedy = "start a worker for the job's group";
  throw new AlmanacError("deadline_exceeded", "the job neither rests nor ends", { remedy, cause });
}
