import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { GiveUp, Snooze } from "@almanacdb/client";
import { DeadLetters } from "@almanacdb/client/api/deadletters";
import { UpdateDeliveriesRequestSchema } from "@almanacdb/client/api/events";
import { Groups } from "@almanacdb/client/api/groups";
import { fromBinary } from "@bufbuild/protobuf";
import { aborted, clientThrough, collect, deferred, rejection, sharedNode, until } from "./support.mjs";

const node = sharedNode();
const quiet = { onError() {} };

/** Creates a topic with the group "g", and a job for each ID. */
async function prepare(topic, ids, options) {
  await node.client.createTopic(topic);
  await node.client.createGroup(topic, "g", { ackDeadline: "1h", backoff: 1, ...options });
  await node.client.publishMany(
    topic,
    ids.map((id) => ({ id, payload: id })),
  );
}

const standing = async (topic, id) => (await node.client.getEvent(topic, { id })).groups.g;
const awaitStanding = (topic, id, want) => until(async () => (await standing(topic, id)) === want);

/** Returns the next delivery of a topic. */
async function nextJob(topic) {
  const job = deferred();
  const worker = node.client.work(topic, "g", job.resolve);
  return job.promise.finally(() => worker.stop());
}

test("a job without an ID identifies its event", async () => {
  await node.client.createTopic("anonymous", { partitions: 4 });
  await node.client.createGroup("anonymous", "g");
  const { partition, handle } = await node.client.publish("anonymous", "x", { key: "k" });
  const job = await nextJob("anonymous");
  assert.deepEqual([job.partition, job.handle], [partition, handle]);
  assert.equal((await node.client.getEvent("anonymous", job)).text(), "x");
});

test("a handler's result acks, retries, snoozes or dead-letters its job", async () => {
  await prepare("results", ["ok", "error", "snooze", "give up"], { maxAttempts: 2 });
  const runs = [];
  const errors = [];
  const handler = (job) => {
    runs.push(`${job.id} ${job.failures}`);
    if (job.id === "error") throw new Error("disk on fire \ud800");
    if (job.id === "give up") throw new GiveUp("hopeless");
    if (job.id === "snooze" && job.attempt <= 3) throw new Snooze(1);
  };
  const worker = node.client.work("results", "g", handler, { onError: (_, job) => errors.push(job.id) });
  for (const [id, want] of Object.entries({ ok: "acked", error: "dead", snooze: "acked", "give up": "dead" })) {
    await awaitStanding("results", id, want);
  }
  await worker.stop();
  assert.deepEqual(runs.sort(), ["error 0", "error 1", "give up 0", "ok 0", ...Array(4).fill("snooze 0")]);
  assert.deepEqual(errors.sort(), ["error", "error", "give up"]);
  const letters = await collect(
    node.client.stream(DeadLetters.method.list, { select: { topic: "results", group: "g" } }),
  );
  const texts = JSON.stringify(letters, (_, value) => (typeof value === "bigint" ? undefined : value));
  assert.match(texts, /Error: disk on fire/);
  assert.match(texts, /GiveUp: hopeless/);
});

test("a worker takes no more jobs than it can start, and stop waits for them", async () => {
  const ids = [..."abcdefgh"];
  await prepare("bounded", ids);
  const finish = deferred();
  let started = 0;
  const worker = node.client.work("bounded", "g", () => ++started && finish.promise, { concurrency: 3 });
  await until(() => started >= 3);
  const count = async (want) =>
    (await Promise.all(ids.map((id) => standing("bounded", id)))).filter((s) => s === want).length;
  assert.equal(await count("in_flight"), 3);
  const stopped = worker.stop();
  finish.resolve();
  await stopped;
  assert.deepEqual([started, await count("acked"), await count("in_flight")], [3, 3, 0]);
});

test("stop releases the jobs of an idle worker's poll that is in flight", async (t) => {
  await prepare("released", ["a"]);
  let worker;
  let polls = 0;
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    if (method !== "ReceiveAny") return forward();
    if (++polls === 1) return new Response("", { headers: { "content-type": "application/proto" } });
    const response = await forward();
    void worker.stop();
    return sleep(100, response);
  });
  let runs = 0;
  worker = client.work("released", "g", () => runs++);
  await worker.done;
  assert.notEqual(await standing("released", "a"), "in_flight");
  assert.deepEqual([runs, (await nextJob("released")).failures], [0, 0]);
});

test("a stopping worker does not repeat a failed poll", async (t) => {
  let polls = 0;
  const client = await clientThrough(t, node, ({ method, forward }) => {
    if (method !== "ReceiveAny") return forward();
    polls++;
    void worker.stop();
  });
  const worker = client.work("any", "g", () => {});
  await worker.done;
  assert.equal(polls, 1);
});

test("a proxy's rejection ends a worker only before its first successful poll", async (t) => {
  await prepare("proxied", ["a"], { maxAttempts: 1 });
  const faults = { ReceiveAny: [404, 0, 404, 401, 403, 400], UpdateDeliveries: [404, 401, 403] };
  const client = await clientThrough(t, node, ({ method, forward }) => {
    const status = faults[method]?.shift();
    return status ? new Response("<html>", { status }) : forward();
  });
  const start = (options) => client.work("proxied", "g", () => {}, options);
  await assert.rejects(start().done, { reason: "unimplemented" });
  const errors = [];
  const worker = start({ onError: (error) => errors.push(error) });
  await Promise.race([worker.done, until(() => errors.length >= 4)]);
  await awaitStanding("proxied", "a", "acked");
  await worker.stop();
});

test("after the timeout of stop, a handler is aborted and its job is released", async () => {
  await prepare("interrupted", ["a"]);
  const started = deferred();
  const worker = node.client.work("interrupted", "g", async ({ signal }) => {
    started.resolve();
    await aborted(signal);
    signal.throwIfAborted();
  });
  await started.promise;
  await worker.stop({ timeout: 10 });
  assert.equal((await nextJob("interrupted")).failures, 0);
});

test("a job's signal aborts when it is cancelled, or when no extension gets through", async (t) => {
  let blocked;
  const cutOff = await clientThrough(t, node, ({ method, forward }) => method !== blocked && forward());
  for (const [topic, client, ackDeadline, message] of [
    ["cancelled", node.client, "6s", /did not extend/],
    ["cut-off", cutOff, "1s", /no extension/],
  ]) {
    await prepare(topic, ["a"], { ackDeadline });
    const lost = deferred();
    const handler = async ({ signal }) => {
      if (topic === "cancelled") await client.cancel(topic, { id: "a" });
      else blocked = "UpdateDeliveries";
      await aborted(signal);
      lost.resolve(signal.reason);
    };
    const worker = client.work(topic, "g", handler, quiet);
    const [error] = await Promise.all([lost.promise, lost.promise.then(() => worker.stop())]);
    assert.equal(error.reason, "job_lost");
    assert.match(error.message, message);
  }
});

test("a transactional handler writes nothing for a job that is cancelled meanwhile", async () => {
  await prepare("exactly", ["a"]);
  const [ran, errors] = [deferred(), []];
  const handler = async (_, tx) => {
    tx.put("effect", "x");
    ran.resolve(await node.client.cancel("exactly", { id: "a" }));
  };
  const worker = node.client.workInTransaction("exactly", "g", handler, { onError: (error) => errors.push(error) });
  await ran.promise;
  await worker.stop();
  assert.deepEqual([await node.client.get("effect"), errors], [undefined, []]);
});

test("an outage does not count as a failure of a transactional job", async (t) => {
  await prepare("outage", ["a"], { maxAttempts: 1 });
  let commits = 0;
  const client = await clientThrough(t, node, ({ method, forward }) =>
    method === "Commit" && ++commits === 1 ? rejection("disk_full") : forward(),
  );
  const worker = client.workInTransaction("outage", "g", (job, tx) => tx.put("failures", job.failures), quiet);
  await awaitStanding("outage", "a", "acked");
  await worker.stop();
  assert.equal((await client.get("failures")).json(), 0);
});

test("a worker survives a failed poll, but not a missing topic", async (t) => {
  let polls = 0;
  const client = await clientThrough(t, node, ({ method, forward }) =>
    method === "ReceiveAny" && ++polls === 1 ? rejection("disk_full") : forward(),
  );
  const errors = [];
  const worker = client.work("missing", "g", () => {}, { onError: (error) => errors.push(error.reason) });
  await assert.rejects(worker.done, { reason: "not_found" });
  assert.deepEqual(errors, ["disk_full"]);
});

test("a rejected batch of acks is split", async (t) => {
  const ids = [..."abcde"];
  await prepare("split", ids);
  const client = await clientThrough(t, node, ({ method, body, forward }) =>
    method === "UpdateDeliveries" && fromBinary(UpdateDeliveriesRequestSchema, body).updates.length > 1
      ? rejection("too_large")
      : forward(),
  );
  const all = deferred();
  let started = 0;
  const worker = client.work("split", "g", () => (++started === 5 ? all.resolve() : all.promise), { concurrency: 5 });
  await all.promise;
  await worker.stop();
  for (const id of ids) assert.equal(await standing("split", id), "acked");
});

test("an update leaves time for another node", async (t) => {
  await prepare("hurried", ["a"], { ackDeadline: "6s" });
  const timeout = deferred();
  const client = await clientThrough(t, node, ({ method, headers, forward }) => {
    if (method === "UpdateDeliveries") timeout.resolve(Number(headers["connect-timeout-ms"]));
    return forward();
  });
  const worker = client.work("hurried", "g", () => timeout.promise);
  assert.ok((await timeout.promise) <= 1000);
  await worker.stop();
});

test("a handler can stop its worker or close its client", async (t) => {
  for (const topic of ["stop", "close"]) {
    await prepare(topic, ["a"]);
    const client = await clientThrough(t, node, ({ forward }) => forward());
    const worker = client.work(topic, "g", async () => {
      await client.revision();
      await (topic === "stop" ? worker.stop() : client.close());
    });
    await worker.done;
    assert.equal(await standing(topic, "a"), "acked");
  }
});

test("a worker never acks a generator, and survives an onError that rejects", async (t) => {
  await prepare("generator", ["a"], { maxAttempts: 1 });
  const logged = t.mock.method(console, "error", () => {});
  function* handler() {}
  assert.throws(() => node.client.work("generator", "g", handler), /generator/);
  const worker = node.client.work("generator", "g", () => handler(), { onError: (error) => Promise.reject(error) });
  await awaitStanding("generator", "a", "dead");
  await worker.stop();
  assert.match(logged.mock.calls[0].arguments[0], /onError has thrown/);
});

test("a snooze has a limit", () => {
  assert.equal(new Snooze("365d").delay, 31_536_000_000);
  assert.throws(() => new Snooze("365d1ms"), /365 days/);
});

test("deleting a group ends its worker", { timeout: 120_000 }, async () => {
  await node.client.createTopic("deleted");
  await node.client.publish("deleted", "", { id: "a" });
  let runs = 0;
  const worker = node.client.work("deleted", "g", () => runs++, quiet);
  const ended = assert.rejects(worker.done, { reason: "not_found" });
  await awaitStanding("deleted", "a", "acked");
  await node.client.call(Groups.method.delete, { topic: "deleted", group: "g" });
  await ended;
  assert.equal(runs, 1);
});

test("a full quota does not count as a failure of a transactional job", async (t) => {
  await prepare("quota", ["a"]);
  let commits = 0;
  const client = await clientThrough(t, node, ({ method, forward }) =>
    method === "Commit" && commits++ === 0 ? rejection("quota_exceeded") : forward(),
  );
  const failures = [];
  const worker = client.workInTransaction("quota", "g", (job) => failures.push(job.failures), quiet);
  await awaitStanding("quota", "a", "acked");
  await worker.stop();
  assert.deepEqual(failures, [0, 0]);
});
