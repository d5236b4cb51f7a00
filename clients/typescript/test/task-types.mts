// This file is only compiled.
import type { Job, Queue } from "@almanacdb/client";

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
