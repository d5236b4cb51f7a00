import assert from "node:assert/strict";
import { test } from "node:test";
import { GiveUp } from "@almanacdb/client";
import { JobState, Jobs } from "@almanacdb/client/api/jobs";
import { aborted, sharedNode, until } from "./support.mjs";

const node = sharedNode();

function fail(givesUp) {
  throw givesUp ? new GiveUp("the user is unknown") : new Error("the database is down");
}

test("a dead job blocks its key, unless its handler gave up", async () => {
  const queue = node.client.queue("users", { ordered: true, attempts: 1 });
  const task = queue.task("task", (_job, givesUp) => fail(givesUp));
  const slow = queue.task("slow", (job) => aborted(job.signal).then(() => fail(false)), { timeout: 50 });
  const workflow = queue.workflow("workflow", (flow, givesUp) =>
    givesUp ? fail(true) : flow.step("write", () => fail(false)),
  );
  node.client.serve([queue], { onError() {} });
  await task.using({ key: "task" }).enqueue(false);
  await task.using({ key: "task gives up" }).enqueue(true);
  await slow.using({ key: "timeout" }).enqueue();
  await workflow.using({ key: "workflow" }).enqueue(false);
  await workflow.using({ key: "workflow gives up" }).enqueue(true);

  const dead = async () =>
    (await node.client.call(Jobs.method.list, { topic: "users", group: "workers", state: JobState.DEAD })).jobs;
  await until(async () => (await dead()).length === 5);
  const blocking = (await dead()).filter((job) => job.blocksKey);
  const keys = blocking.map((job) => Buffer.from(job.event.orderingKey).toString());
  assert.deepEqual(keys.sort(), ["task", "timeout", "workflow"]);
});
