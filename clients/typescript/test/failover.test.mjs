import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Almanac } from "@almanacdb/client";
import { UpdateDeliveriesResponseSchema } from "@almanacdb/client/api/events";
import { create, toBinary } from "@bufbuild/protobuf";
import { clientThrough, deferred, proxy, sharedNode, until } from "./support.mjs";

const node = sharedNode();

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

test("an update that fails on its own moves to another node, but the polls stay", async (t) => {
  const polled = new Set();
  const acked = deferred();
  const failed = create(UpdateDeliveriesResponseSchema, {
    results: [{ error: { detail: { reason: "deadline_exceeded" } } }],
  });
  const start = (name) =>
    proxy(t, node, ({ method, forward }) => {
      if (method === "Receive") polled.add(name);
      if (method !== "UpdateDeliveries") return forward();
      if (!polled.has(name)) return forward().finally(acked.resolve);
      const headers = { "content-type": "application/proto" };
      return new Response(toBinary(UpdateDeliveriesResponseSchema, failed), { headers });
    });
  const client = new Almanac({ endpoints: [await start("a"), await start("b")] });
  await node.client.createTopic("item");
  await node.client.publish("item", "");
  client.work("item", "g", () => {});
  await acked.promise;
  await client.close();
  assert.equal(polled.size, 1);
});
