import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Almanac } from "@almanacdb/client";
import {
  DeliveryAction,
  ReceiveAnyResponseSchema,
  UpdateDeliveriesRequestSchema,
  UpdateDeliveriesResponseSchema,
} from "@almanacdb/client/api/events";
import { RecordsWriteRequestSchema, RecordsWriteResponseSchema } from "@almanacdb/client/api/records";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, deferred, proxy, rejection, respond, sharedNode, until } from "./support.mjs";

const node = sharedNode();
const timedOut = { error: { detail: { reason: "deadline_exceeded" } } };

test("a blocked event loop does not lose the response to a poll", async () => {
  const { client } = node;
  await client.createTopic("blocked");
  const attempts = [];
  const worker = client.work("blocked", "g", (job) => attempts.push(job.attempt), { concurrency: 2 });
  await client.publish("blocked", "restarts the poll");
  await until(() => attempts.length === 1);
  await client.publish("blocked", "arrives meanwhile", { delay: 400 });
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 6500);
  await until(() => attempts.length === 2);
  await worker.stop();
  assert.deepEqual(attempts, [1, 1]);
});

test("a job whose deadline passes in transit does not start", async (t) => {
  const taken = deferred();
  const { client: rival } = node;
  await rival.createTopic("late");
  await rival.createGroup("late", "g", { ackDeadline: "1s", backoff: 1 });
  await rival.publish("late", "the payload");
  const client = await clientThrough(t, node, async ({ forward }) => {
    const response = await forward();
    if (!(await response.clone().text()).includes("the payload")) return response;
    const worker = rival.work("late", "g", taken.resolve);
    await Promise.all([taken.promise.then(() => worker.stop()), sleep(2000)]);
    return response;
  });
  const outcome = deferred();
  const worker = client.work("late", "g", () => outcome.resolve("ran"), { onError: (e) => outcome.resolve(e.reason) });
  assert.equal(await outcome.promise, "job_lost");
  await worker.stop();
});

test("a deadline counts from the start of the poll", async (t) => {
  await node.client.createTopic("start");
  await node.client.createGroup("start", "g", { ackDeadline: "2s", backoff: 1 });
  await node.client.publish("start", "");
  let extended = false;
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    const response = await forward();
    if (method === "UpdateDeliveries") extended = true;
    // That is less than a poll's wait, but more than a third of the deadline.
    if (method === "ReceiveAny") await sleep(800);
    return response;
  });
  const extendedFirst = deferred();
  const worker = client.work("start", "g", () => extendedFirst.resolve(extended));
  assert.ok(await extendedFirst.promise);
  await worker.stop();
});

test("a job is extended before it starts if other handlers have blocked the event loop", async (t) => {
  await node.client.createTopic("queue", { partitions: 1 });
  await node.client.createGroup("queue", "g", { ackDeadline: "3s", backoff: 1 });
  for (const id of "abc") await node.client.publish("queue", "", { id });
  let updates = 0;
  const client = await clientThrough(t, node, ({ method, forward }) => {
    if (method === "UpdateDeliveries" || method === "ReceiveAny") updates++;
    return forward();
  });
  const seen = [];
  const handler = () => {
    if (seen.push(updates) < 3) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1100);
  };
  const worker = client.work("queue", "g", handler, { concurrency: 3, onError: () => {} });
  await until(() => seen.length >= 3);
  await worker.stop();
  assert.ok(seen[0] < seen[1] && seen[1] < seen[2], `the handlers started after ${seen} calls`);
});

const blockingHandlers = {
  checks(job) {
    for (let i = 0; i < 400; i++) {
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 10);
      job.signal.throwIfAborted();
    }
  },
  async waits({ signal }) {
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1820);
    await sleep(10);
    signal.throwIfAborted();
  },
};

for (const [name, block] of Object.entries(blockingHandlers)) {
  test(`a handler that blocks the event loop and then ${name} is signalled, and its job fails`, async () => {
    const { client } = node;
    await client.createTopic(name);
    await client.createGroup(name, "g", { ackDeadline: "2s", backoff: 1 });
    await client.publish(name, "");
    const retried = deferred();
    const errors = [];
    const handler = async (job) => {
      if (job.attempt > 1) return retried.resolve(job.failures);
      await block(job);
      throw new Error("no signal");
    };
    const worker = client.work(name, "g", handler, { onError: (error) => errors.push(error.message) });
    const failures = await retried.promise;
    await worker.stop();
    assert.equal(failures, 1);
    assert.match(errors.join(), /event loop was blocked/);
  });
}

test("an ack is repeated after its deadline", async (t) => {
  await node.client.createTopic("outage");
  await node.client.createGroup("outage", "g", { ackDeadline: "2s", backoff: 1 });
  await node.client.publish("outage", "");
  const acked = deferred();
  let state = "waiting";
  const client = await clientThrough(t, node, async ({ method, body, forward }) => {
    if (state === "waiting") return forward();
    if (method !== "UpdateDeliveries") return sleep(100, respond(ReceiveAnyResponseSchema));
    const { updates } = fromBinary(UpdateDeliveriesRequestSchema, body);
    if (state === "late" && updates.some(({ action }) => action === DeliveryAction.ACK)) acked.resolve();
    return respond(UpdateDeliveriesResponseSchema, { results: updates.map(() => timedOut) });
  });
  const onError = (_, job) => {
    if (job && state === "ran") state = "late";
  };
  const handler = () => {
    state = "ran";
  };
  const worker = client.work("outage", "g", handler, { onError });
  await acked.promise;
  await worker.stop();
});

test("a worker runs tasks while its cron rules and its earlier results wait", async (t) => {
  let healed = false;
  const client = await clientThrough(t, node, ({ method, forward }) =>
    !healed && ["List", "Write"].includes(method) ? rejection("unavailable") : forward(),
  );
  const queue = client.queue("partial", { ackDeadline: "1h" });
  let runs = 0;
  const count = queue.task("count", () => ++runs);
  queue.task("yearly", () => {}, { cron: "@yearly" });
  for (let i = 0; i < 4; i++) await count.enqueue();
  const worker = client.serve([queue], { concurrency: 1, onError: () => {} });
  await until(() => runs >= 4);
  healed = true;
  await until(() => node.client.getSchedule("partial", "task.yearly").catch(() => false));
  await worker.stop();
});

test("a worker serves later queues while the setup of an earlier one waits", async (t) => {
  let healed = false;
  const intercept = ({ body, forward }) =>
    !healed && Buffer.from(body).includes("stalled") ? rejection("unavailable") : forward();
  const client = await clientThrough(t, node, intercept, { timeout: "10m" });
  const queues = [client.queue("stalled"), client.queue("healthy")];
  const [first, second] = queues.map((queue) => queue.task("name", () => queue.name));
  const worker = client.serve(queues, { onError: () => {} });
  assert.equal(await (await second.enqueue()).result({ timeout: "30s" }), "healthy");
  healed = true;
  assert.equal(await (await first.enqueue()).result({ timeout: "30s" }), "stalled");
  await worker.stop();
});

test("large results are sent again one at a time", async (t) => {
  const ids = [..."abcd"];
  await node.client.createTopic("large");
  await node.client.createGroup("large", "g", { ackDeadline: "1h" });
  for (const id of ids) await node.client.publish("large", "", { id });
  const [tried, resending, uploads] = [new Set(), new Set(), new Set()];
  const client = await clientThrough(t, node, async ({ method, body, forward }) => {
    if (method !== "Write") return forward();
    const jobs = fromBinary(RecordsWriteRequestSchema, body).writes.map((write) => write.deliveryId);
    if (!jobs.every((job) => tried.has(job))) {
      for (const job of jobs) tried.add(job);
      return respond(RecordsWriteResponseSchema, { results: jobs.map(() => timedOut) });
    }
    for (const job of jobs) resending.add(job);
    uploads.add(resending.size);
    await sleep(300); // The link is slow.
    resending.clear();
    return forward();
  });
  const worker = client.work("large", "g", () => "x".repeat(200_000), { results: true, concurrency: ids.length });
  for (const id of ids) await node.client.result("large", "g", { id });
  await worker.stop();
  assert.deepEqual([...uploads], [1]);
});

test("an update that fails on its own moves to another node, but the polls stay", async (t) => {
  const polled = new Set();
  const acked = deferred();
  const start = (name) =>
    proxy(t, node, ({ method, forward }) => {
      if (method === "ReceiveAny") polled.add(name);
      if (method !== "UpdateDeliveries") return forward();
      if (!polled.has(name)) return forward().finally(acked.resolve);
      return respond(UpdateDeliveriesResponseSchema, { results: [timedOut] });
    });
  const client = new Almanac({ endpoints: [await start("a"), await start("b")] });
  await node.client.createTopic("item");
  await node.client.publish("item", "");
  client.work("item", "g", () => {});
  await acked.promise;
  await client.close();
  assert.equal(polled.size, 1);
});

test("the polls start at the node that the setup has reached", async (t) => {
  let failing;
  const polled = deferred();
  const start = (name) =>
    proxy(t, node, ({ method, forward }) => {
      failing ??= name;
      if (method === "ReceiveAny") polled.resolve(name);
      return name === failing ? new Response("", { status: 503 }) : forward();
    });
  const client = new Almanac({ endpoints: [await start("a"), await start("b")] });
  await node.client.createTopic("setup");
  client.work("setup", "g", () => {}, { results: true });
  const first = await polled.promise;
  await client.close();
  assert.notEqual(first, failing);
});

test("the extensions of different partitions share no request", async (t) => {
  const jobs = 16;
  await node.client.createTopic("apart", { partitions: 4 });
  await node.client.createGroup("apart", "g", { ackDeadline: "3s" });
  for (let i = 0; i < jobs; i++) await node.client.publish("apart", "", { id: `${i}` });
  const partitions = new Map();
  const requests = [];
  const client = await clientThrough(t, node, async ({ method, body, forward }) => {
    const response = await forward();
    if (method === "ReceiveAny") {
      const { results } = fromBinary(ReceiveAnyResponseSchema, new Uint8Array(await response.clone().arrayBuffer()));
      for (const { id, partition } of results[0]?.events ?? []) partitions.set(id, partition);
    } else if (method === "UpdateDeliveries") {
      const { updates } = fromBinary(UpdateDeliveriesRequestSchema, body);
      requests.push(updates.filter((u) => u.action === DeliveryAction.EXTEND).map((u) => partitions.get(u.id)));
    }
    return response;
  });
  const allExtended = until(() => requests.flat().length >= jobs);
  const worker = client.work("apart", "g", () => allExtended, { concurrency: jobs });
  await allExtended;
  await worker.stop();
  assert.ok(new Set(requests.flat()).size > 1);
  for (const request of requests) assert.ok(new Set(request).size <= 1, `one request has the partitions ${request}`);
});
