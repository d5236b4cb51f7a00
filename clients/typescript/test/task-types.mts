// This file is only compiled.
import { type Almanac, type Job, type Queue, Retry } from "@almanacdb/client";

export async function checkTypes(queue: Queue, job: Job): Promise<string[]> {
  const task = queue.task("a", async (_job, id: number, options?: { tags: string[] }) => ({
    id,
    options,
    at: new Date(),
  }));
  await task.enqueueMany([[1], [2, { tags: [] }]]);
  // @ts-expect-error: the argument has the wrong type
  await task.enqueue("1");
  // @ts-expect-error: an argument is missing
  await task.using({ delay: 1 }).enqueue();
  // @ts-expect-error: the handler would receive a string
  await queue.task<[{ at: Date }]>("b").enqueue({ at: new Date() });
  // @ts-expect-error: the result has the wrong type
  queue.task<[], number>("c").implement(() => "1");
  // @ts-expect-error: a rule passes no arguments
  queue.task("e", (_job, id: number) => id, { cron: "@daily" });
  await queue.task("f", (_job, id?: number) => id, { cron: "@daily" }).enqueue(1);
  await queue
    .task("g", (_job, id) => id + 1, { parse: async (args: unknown[]): Promise<[number]> => [Number(args[0])] })
    .enqueue(1);
  await queue.task("h", () => {}, { every: "1h" }).enqueue();
  await queue.task("d", () => {}).enqueue();
  const { at } = await (await task.enqueue(1)).result();
  return [at, await job.step("date", async () => new Date())];
}

export async function checkParsedTypes(queue: Queue): Promise<number> {
  const parse = ([text]: unknown[]): [Date] => [new Date(text as string)];
  const task = queue.task("a", (_job, when) => when.getTime(), { parse });
  await task.using({ delay: 1 }).enqueueMany([[new Date()], [new Date().toISOString()]]);
  // @ts-expect-error: the argument has the wrong type
  await task.enqueue(1);
  await queue.task<[Date], number>("b", { parse }).enqueue(new Date());
  await queue.task("c", (_job, when: Date) => when, { parse: ([text]) => [new Date(`${text}`)] }).enqueue(new Date());
  const workflow = queue.workflow("d", (flow, when) => flow.runAll("all", task, [[when]]), { parse });
  await workflow.using({ id: "d" }).signalOrStart("go", 1, [new Date()]);
  return (await task.enqueue(new Date())).result();
}

export async function checkListTypes(queue: Queue, rows: AsyncIterable<[number]>): Promise<void> {
  const task = queue.task("a", (_job, id: number) => id);
  await task.enqueueMany(rows);
  // @ts-expect-error: a replay could read other rows
  queue.workflow("b", (flow) => flow.runAll("all", task, rows));
}

export async function checkTemporalTypes(queue: Queue, hour: Temporal.Duration, at: Temporal.Instant): Promise<void> {
  const workflow = queue.workflow("a", async (flow) => {
    await flow.sleep("hour", hour);
    await flow.sleepUntil("instant", await flow.step("time", () => at, { timeout: hour }));
  });
  await workflow.using({ at: at.toZonedDateTimeISO("UTC") }).enqueue();
  // @ts-expect-error: a plain time has no time zone
  workflow.using({ at: Temporal.Now.plainDateTimeISO() });
  // @ts-expect-error: an instant is no duration
  workflow.using({ delay: at });
}

export async function checkJobsTypes({ jobs }: Queue): Promise<number> {
  for await (const job of jobs.list({ state: "succeeded" })) job.args() satisfies unknown[];
  // @ts-expect-error: the state is required
  await jobs.retry({ task: "a" });
  // @ts-expect-error: only dead jobs can be deleted
  await jobs.delete({ state: "ready" });
  return jobs.count({ state: ["pending", "ready"], task: "a", timeout: "1m" });
}

export async function checkWorkflowTypes(queue: Queue): Promise<string> {
  const task = queue.task("a", (_job, id: number) => ({ id, at: new Date() }));
  const child = queue.workflow<[name: string], boolean>("b").implement((flow, name) => flow.changed(name));
  const parent = queue.workflow("c", async (flow, ids: number[]) => {
    const [first] = await flow.runAll(
      "tasks",
      task,
      ids.map((id) => [id]),
    );
    (await flow.runAll("workflows", child.using({ key: "k" }), [["x"]])) satisfies PromiseSettledResult<boolean>[];
    (await flow.receive(["yes", "no"])).name satisfies "yes" | "no";
    (await flow.receive<number>("count")).value satisfies number;
    // @ts-expect-error: the child's argument has the wrong type
    await flow.runAll("wrong", task, [["1"]]);
    // @ts-expect-error: a timeout returns undefined
    (await flow.receive("yes", { timeout: 1 })).name;
    return first?.status === "fulfilled" ? first.value.at : flow.step("date", async () => new Date());
  });
  const counter = queue.workflow("e", async (flow, count: number) => {
    await flow.step("count", () => {}, { timeout: "30s" });
    return count < 3 ? flow.restart(count + 1) : count;
  });
  (await (await counter.enqueue(0)).result()) satisfies number;
  // @ts-expect-error: the argument has the wrong type
  await parent.enqueue(1);
  (await (await counter.using({ id: "c" }).signalOrStart("add", 1, [0])).result()) satisfies number;
  // @ts-expect-error: the argument has the wrong type
  await counter.signalOrStart("add", 1, ["0"]);
  // @ts-expect-error: only a workflow has this call
  await task.signalOrStart("add", 1, [0]);
  // @ts-expect-error: a rule passes no arguments
  queue.workflow("d", (_flow, id: number) => id, { cron: "@daily" });
  return (await parent.enqueue([1])).result();
}

export async function checkControl(almanac: Almanac, events: Queue, reports: Queue, error: unknown): Promise<void> {
  const handle = await events.task("a").using({ attempts: 3, expires: "5m" }).enqueue();
  const { attempts, waitsFor } = await handle.state();
  await events.pause();
  const { ready, running, dead, oldestReady } = await events.stats();
  console.log(attempts[0]?.started?.getTime(), waitsFor === "key", ready + running + dead + oldestReady);
  almanac.serve([
    [events, 4],
    [reports, 1],
  ]);
  // @ts-expect-error: only one queue has a weight
  almanac.serve([[events, 4], reports]);
  // @ts-expect-error: a time is no duration
  events.task("b", { cron: "@daily", expires: new Date() });
  // @ts-expect-error: dead jobs are deleted instead
  await events.jobs.cancel({ state: "dead" });
  throw new Retry("5m", { cause: error });
}
