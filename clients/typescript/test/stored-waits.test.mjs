import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { DeliveryAction, Events, ReceiveAnyResponseSchema } from "@almanacdb/client/api/events";
import { RecordAction, Records } from "@almanacdb/client/api/records";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, rejection, respond, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();
const group = "workers";
const prefix = "0123456789abcdef0123456789abcdef";
const step = (value) => ({ action: RecordAction.STEP, name: "a", value: Buffer.from(JSON.stringify(value)) });
const sleep = { action: RecordAction.SLEEP, name: "a", durationMs: 86_400_000n };
const snooze = { action: DeliveryAction.SNOOZE, durationMs: 0n };

/** What the clients of 0.2.0 to 0.5.0 have stored. */
const waits = {
  "a sleep": sleep,
  "a sleep that is over": { ...sleep, durationMs: 0n },
  "a wait": { action: RecordAction.WAIT, name: "a" },
  "a wait that has its signal": { action: RecordAction.WAIT, name: "sent" },
  "Go's children": step({ topic: "t", prefix, count: 1, keys: { 0: "aw==" }, hashes: ["h"] }),
  "Go's children without keys": step({ topic: "t", prefix, count: 1 }),
  "Python's children": step({ original_topic: "t", prefix, keys: [""], hashes: ["h"] }),
  "TypeScript's children": step({ originalTopic: "t", idPrefix: prefix, keys: [""], hashes: "h" }),
  "TypeScript's children without hashes": step({ originalTopic: "t", idPrefix: prefix, keys: [""] }),
};

/** Enqueues a job with a signal, and plays the worker of its first delivery. */
async function leaveJob(task, write, answer = snooze) {
  const handle = await task.using({ id: "old" }).enqueue();
  await handle.sendSignal("sent");
  const source = { topic: handle.queue, group };
  const { events } = await node.client.call(Events.method.receive, source);
  const { id } = events[0];
  const { results } = await node.client.call(Records.method.write, {
    ...source,
    writes: [{ deliveryId: id, ...write }],
  });
  assert.equal(results[0].error, undefined);
  await node.client.call(Events.method.updateDeliveries, { ...source, updates: [{ id, ...answer }] });
  return handle;
}

async function assertPostponed(handle, errors, failures = 0) {
  await until(() => errors.length > 0);
  await awaitStatus(handle, "snoozed");
  const state = await handle.state();
  const delay = state.next - (await node.now());
  assert.ok(delay > 30_000 && delay <= 61_000, `the delay is ${delay} ms`);
  assert.equal(state.failures, failures);
  assert.equal(errors.at(-1).message, `the job ${handle} uses a wait of tasks, which a worker of 0.5.0 must finish`);
}

/** Returns a client, and the list of its calls of Load. */
async function countingLoads(t) {
  const loads = [];
  const client = await clientThrough(t, node, ({ method, forward }) => {
    if (method === "Load") loads.push(method);
    return forward();
  });
  return { client, loads };
}

describe("a worker", { concurrency: true }, () => {
  for (const [kind, write] of Object.entries(waits)) {
    test(`postpones a task that has stored ${kind}`, async (t) => {
      const { queue, serve, log, errors } = fixture(t, node.client, { attempts: 1 });
      const task = queue.task("t", () => log.push("handler"));
      const handle = await leaveJob(task, write);
      serve({ middleware: [() => log.push("middleware")] });
      await assertPostponed(handle, errors);
      assert.deepEqual(log, []);
    });
  }

  test("of work postpones a job that has failed after a wait", async (t) => {
    const { queue, log, errors } = fixture(t, node.client);
    const handle = await leaveJob(queue.task("t"), sleep, { action: DeliveryAction.NACK });
    node.client.work(queue.name, group, () => log.push("handler"), { onError: (error) => errors.push(error) });
    await assertPostponed(handle, errors, 1);
    assert.deepEqual(log, []);
  });

  test("postpones a retried dead letter that has a wait", async (t) => {
    const { queue, serve, log, errors } = fixture(t, node.client);
    const task = queue.task("t", () => log.push("handler"));
    const handle = await leaveJob(task, sleep, { action: DeliveryAction.GIVE_UP });
    await awaitStatus(handle, "dead");
    await queue.jobs.retry({ state: "dead" });
    serve();
    await assertPostponed(handle, errors);
    assert.deepEqual(log, []);
  });

  test("finds a wait at the first step if the cluster has lost count of the deliveries", async (t) => {
    const client = await clientThrough(t, node, async ({ method, forward }) => {
      const response = await forward();
      if (method !== "ReceiveAny" || !response?.ok) return response;
      const polled = fromBinary(ReceiveAnyResponseSchema, await response.bytes());
      for (const event of polled.results.flatMap(({ events }) => events)) event.attempt = 1;
      return respond(ReceiveAnyResponseSchema, polled);
    });
    const { queue, serve, log, errors } = fixture(t, client, { attempts: 1 });
    const task = queue.task("t", (job) => job.step("b", () => log.push("step")).catch(() => "swallowed"));
    const handle = await leaveJob(task, sleep);
    serve();
    await assertPostponed(handle, errors);
    assert.deepEqual(log, []);
    await client.close();
  });

  for (const [kind, value] of Object.entries({
    "another prefix": { topic: "t", prefix: "logs/", count: 1 },
    "further fields": { topic: "t", prefix, count: 1, owner: "ann" },
    "fewer fields": { prefix },
    "no fields": null,
  })) {
    test(`runs a task with a signal, and a step whose value has ${kind}`, async (t) => {
      const { queue, serve, errors } = fixture(t, node.client);
      const task = queue.task("t", (job) => job.step("a", assert.fail));
      const handle = await leaveJob(task, step(value));
      serve();
      assert.deepEqual([await handle.result(), errors], [value, []]);
    });
  }

  test("reads no record for a new job, and reads it once for a retry with steps", async (t) => {
    const { client, loads } = await countingLoads(t);
    const { queue, serve } = fixture(t, client);
    const plain = queue.task("plain", () => "done");
    const stepwise = queue.task("stepwise", (job) => job.step("a", () => "done"));
    const retried = await leaveJob(stepwise, step("stored"));
    serve();
    assert.equal(await retried.result(), "stored");
    assert.equal(loads.length, 1);
    assert.equal(await (await plain.enqueue()).result(), "done");
    assert.equal(loads.length, 1);
    await client.close();
  });

  test("counts no failure if it cannot read the record", async (t) => {
    const faults = [rejection("permission_denied")];
    const client = await clientThrough(
      t,
      node,
      ({ method, forward }) => (method === "Load" && faults.pop()) || forward(),
    );
    const { queue, serve, errors } = fixture(t, client);
    const task = queue.task("t", (job) => (job.attempt === 1 ? raise(new Error("again")) : job.failures));
    serve();
    assert.equal(await (await task.enqueue()).result(), 1);
    assert.equal(errors.at(-1).reason, "permission_denied");
    await client.close();
  });
});
