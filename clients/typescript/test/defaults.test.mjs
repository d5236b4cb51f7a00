import assert from "node:assert/strict";
import { test } from "node:test";
import { Almanac } from "@almanacdb/client";
import { Groups } from "@almanacdb/client/api/groups";
import { sharedNode, until } from "./support.mjs";
import { awaitStatus } from "./workflow-support.mjs";

const node = sharedNode();
const group = "workers";
const day = 86_400_000n;
const cron = "0 0 1 1 *";

/** Starts a worker with a client of its own, and returns the errors that it reports. */
function deploy(t, name, declare) {
  const client = new Almanac({ endpoints: [node.endpoint] });
  t.after(() => client.close());
  const queue = client.queue(name, { backoff: "100ms", maxBackoff: "100ms" });
  declare(queue);
  const errors = [];
  client.serve([queue], { onError: (error) => errors.push(error) });
  return { errors, stop: () => client.close() };
}

/** Enqueues what a cron rule would. */
const enqueueRun = (task) => task.using({ headers: { "task-cron": "1" } }).enqueue();

test("a worker removes only the old default retention of dead jobs", async () => {
  for (const [stored, deadRetention, want] of [
    [30n * day, undefined, 0n],
    [30n * day, "30d", 30n * day],
    [14n * day, undefined, 14n * day],
  ]) {
    const topic = "dead";
    await node.client.queue(topic).sync();
    await node.client.call(Groups.method.alter, { topic, group, policy: { deadRetentionMs: stored } });
    await node.client.queue(topic, { deadRetention }).sync();
    const described = await node.client.call(Groups.method.describe, { topic, group });
    assert.equal(described.group.policy.deadRetentionMs, want);
  }
});

for (const kind of ["task", "workflow"]) {
  test(`a ${kind} without a rule fails the rule's run, which a worker with the rule then gets`, async (t) => {
    const name = `unstated-${kind}`;
    const older = deploy(t, name, (queue) => queue[kind]("purge", () => "older", { attempts: 1 }));
    const task = node.client.queue(name)[kind]("purge");
    assert.equal(await (await task.enqueue()).result(), "older");
    const run = await enqueueRun(task);
    await until(() => older.errors.length >= 2);
    assert.match((await run.state()).error, /cron rule "task.purge".*prune: true/);
    deploy(t, name, (queue) => queue[kind]("purge", () => "newer", { attempts: 1, cron }));
    await older.stop();
    assert.equal(await run.result(), "newer");
  });
}

test("a run that has started outlives its rule, which stays", async (t) => {
  const body = async (flow) => (await flow.receive("go")).value;
  const older = deploy(t, "started", (queue) => queue.workflow("report", body, { cron }));
  const run = await enqueueRun(node.client.queue("started").workflow("report"));
  await awaitStatus(run, "snoozed");
  await until(() => node.client.getSchedule("started", "task.report").catch(() => false));
  await older.stop();
  deploy(t, "started", (queue) => queue.workflow("report", body));
  await run.sendSignal("go", 17);
  assert.equal(await run.result(), 17);
  await node.client.getSchedule("started", "task.report");
});

test("a task keeps its runs if the workflow of its name has taken over the rule", async (t) => {
  deploy(t, "converted", (queue) => {
    queue.task("report", () => "task");
    queue.workflow("report", () => "workflow", { cron });
  });
  const run = await enqueueRun(node.client.queue("converted").task("report"));
  assert.equal(await run.result(), "task");
});
