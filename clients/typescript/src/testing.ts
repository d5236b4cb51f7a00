import { spawn } from "node:child_process";
import type { Socket } from "node:net";
import { Almanac } from "./almanac.js";
import { Dev, type DevAdvanceRequest } from "./gen/almanac/v1/dev_pb.js";
import { type Duration, millis, type Optional, timeField, toDate } from "./values.js";

export type DevNodeOptions = Optional<{
  /** The cluster's first time. The default is now. */
  at: Date;
  /** The path of the program `almanac`. The default is $ALMANAC_BIN, or else the one on the PATH. */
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
  advance(target: Duration | Date): Promise<Date>;
  /** Advances to the due time of the next pending event. */
  next(): Promise<Date>;
  /** Closes the client, which stops its workers, and then stops the node. */
  stop(): Promise<void>;
}

const startTimeout = 60_000;

/** Starts `almanac dev` on free ports. Any number of nodes can run at once. */
export async function startDevNode({ at, binary }: DevNodeOptions = {}): Promise<DevNode> {
  const program = binary ?? (process.env.ALMANAC_BIN || "almanac");
  const args = ["dev", "--listen=127.0.0.1:0", "--http=127.0.0.1:0", ...(at ? [`--at=${at.toISOString()}`] : [])];
  const child = spawn(program, args, { stdio: ["ignore", "ignore", "pipe"] });
  const closed = new Promise((resolve) => child.on("close", resolve));
  const kill = (): boolean => child.kill();
  process.on("exit", kill);
  child.on("close", () => process.off("exit", kill));

  const timer = setTimeout(kill, startTimeout);
  const endpoint = await new Promise<string>((resolve, reject) => {
    let output = "";
    child.stderr.setEncoding("utf8").on("data", (text) => {
      output = (output + text).slice(-4096);
      const address = /http:\/\/(127\.0\.0\.1:\d+)\//.exec(output)?.[1];
      if (address) resolve(address);
    });
    child.on("error", (cause) => reject(new Error(`cannot run ${program}: install it, or set ALMANAC_BIN`, { cause })));
    child.on("close", () => reject(new Error(`${program} dev did not start: ${output}`)));
  }).finally(() => clearTimeout(timer));

  // A test that forgets to stop its node still ends, and the node ends with it.
  const handles = [child, child.stderr as Socket];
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
  return {
    client,
    endpoint,
    now: async () => toDate((await client.call(Dev.method.now, {}, { idempotent: true })).nowMs),
    advance: async (target) =>
      typeof target === "object"
        ? advance({ case: "toMs", value: timeField(target) })
        : advance({ case: "byMs", value: BigInt(millis(target)) }),
    next: () => advance({ case: "next", value: true }),
    stop,
    [Symbol.asyncDispose]: stop,
  };
}
