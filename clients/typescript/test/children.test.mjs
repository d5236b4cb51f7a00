import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Events } from "@almanacdb/client/api/events";
import { clientThrough, collect, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture } from "./workflow-support.mjs";

const node = sharedNode();
const values = (outcomes) => outcomes.map(({ value }) => value);
const eventsOf = (topic) => collect(node.client.listEvents(topic, { state: "all" }));

describe("runAll", { concurrency: true }, () => {
  test("pairs equal children in order, and ignores the order of properties", async (t) => {
    const { queue, start } = fixture(t, node.client);
    const child = queue.task("child", (job) => Number(job.id.split("-")[1]));
    let calls = [["same"], ["same"], ["other"], [{ a: 1, b: 2 }]];
    const handle = await start(async (flow) => {
      const outcomes = await flow.runAll("all", child, calls);
      await flow.receive("go");
      return values(outcomes);
    });
    await awaitStatus(handle, "snoozed");
    calls = [[{ b: 2, a: 1 }], ["other"], ["same"], ["same"]];
    await handle.sendSignal("go");
    assert.deepEqual(await handle.result(), [3, 2, 0, 1]);
  });

  test("publishes its children once, and keeps their outcomes", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    const children = fixture(t, node.client);
    const child = children.queue.task("child", (_job, n) => 2 * n);
    const handle = await start(async (flow) => {
      const outcomes = await flow.runAll("all", child, [[1], [2]]);
      await logStep(flow, "collected");
      await flow.receive("go");
      return values(outcomes);
    });
    await awaitStatus(handle, "snoozed");
    const worker = children.serve();
    await until(() => log.length > 0);
    await worker.stop();
    assert.equal((await eventsOf(children.queue.name)).length, 2);
    await node.client.call(Events.method.deleteTopic, { name: children.queue.name });
    await handle.sendSignal("go");
    assert.deepEqual(await handle.result(), [2, 4]);
  });

  test("finds its children in the queue that its history names", async (t) => {
    for (const exists of [false, true]) {
      const { start } = fixture(t, node.client);
      const [old, wide] = [fixture(t, node.client), fixture(t, node.client)];
      if (exists) await wide.queue.sync();
      let child = old.queue.task("child", () => "old");
      const handle = await start((flow) => flow.runAll("all", child, [[]]).then(values), { attempts: 1 });
      await awaitStatus(handle, "snoozed");
      child = wide.queue.task("child");
      old.serve();
      assert.deepEqual(await handle.result(), ["old"]);
    }
  });

  test("cancels its children in the queue that its history names", async (t) => {
    const { queue, start } = fixture(t, node.client);
    let child = node.client.queue("outgrown").task("child");
    const handle = await start((flow) => flow.runAll("all", child, [[]]));
    await awaitStatus(handle, "snoozed");
    child = queue.task("child");
    await handle.cancel();
    await awaitStatus(handle, "cancelled");
    assert.equal(await node.client.queue("outgrown").jobs.count({ state: "ready" }), 0);
  });

  test("prefers the copies of its children in the queue that its code names", async (t) => {
    const { start } = fixture(t, node.client);
    const restored = fixture(t, node.client);
    let child = node.client.queue("original").task("child");
    const handle = await start((flow) => flow.runAll("all", child, [[]]).then(values));
    await awaitStatus(handle, "snoozed");
    const [{ id }] = await eventsOf("original");
    const copy = restored.queue.task("child", () => "copy");
    await copy.using({ id }).enqueue();
    child = copy;
    restored.serve();
    assert.deepEqual(await handle.result(), ["copy"]);
  });

  test("creates its queue before a concurrent wait suspends the job", async (t) => {
    const client = await clientThrough(t, node, async ({ method, forward }) => {
      if (method === "CreateTopic") await sleep(300);
      return forward();
    });
    const child = client.queue("asked").task("a");
    const { start } = fixture(t, node.client);
    await awaitStatus(
      await start((flow) => Promise.all([flow.runAll("ask", child, [[]]), flow.receive("a")])),
      "snoozed",
    );
    assert.equal((await eventsOf("asked")).length, 1);
  });

  for (const [limit, error, key, calls] of [
    ["the number of children", /1000 children/, "k", Array(1001).fill([])],
    ["the keys of all children", /bytes/, "k".repeat(200), Array(1000).fill([])],
    ["the bytes of all children", /bytes|large/, "k", Array(30).fill(["x".repeat(500_000)])],
    ["the form of the arguments", /array of arguments/, "k", [1]],
  ]) {
    test(`makes a dead letter at once if it violates the rule on ${limit}`, async (t) => {
      const { queue, start, log } = fixture(t, node.client);
      const child = queue.task("child").using({ key });
      const handle = await start((flow) => {
        log.push("run");
        return flow.runAll("all", child, calls);
      });
      await assert.rejects(handle.result(), { status: "dead", error });
      assert.deepEqual(log, ["run"]);
    });
  }
});
