import assert from "node:assert/strict";
import { test } from "node:test";
import { GiveUp } from "@almanacdb/client";
import { clientThrough, collect, rejection, sharedNode } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();
const unique = { id: "a", unique: "unfinished" };
const eventsOf = (topic) => collect(node.client.listEvents(topic, { state: "all" }));

test("a unique job keeps its ID until it ends, and then all handles follow the next job", async (t) => {
  const { queue, serve } = fixture(t, node.client, { partitions: 4 });
  const task = queue.task("t", (job, n) => job.step("s", (key) => ({ n, key }))).using({ ...unique, key: "k" });
  const first = await task.enqueue(1);
  assert.deepEqual([first.duplicate, (await task.enqueue(2)).duplicate], [false, true]);
  serve();
  const earlier = await first.result();
  const [next] = await task.enqueueMany([[3]]);
  const later = await next.result();
  assert.deepEqual([earlier.n, next.duplicate, later.n], [1, false, 3]);
  assert.notEqual(later.key, earlier.key);
  assert.deepEqual(await first.result(), later);
});

test("a dead task does not block a unique enqueue", async (t) => {
  const { queue, serve } = fixture(t, node.client, { dedupWindow: "1min" });
  const task = queue.task("t", (_, fails) => fails && raise(new GiveUp("no"))).using(unique);
  serve();
  await awaitStatus(await task.enqueue(true), "dead");
  await node.advance("1h");
  const handle = await task.enqueue(false);
  assert.deepEqual([handle.duplicate, await handle.result()], [false, false]);
});

test("publishes and transactions take the option unique", async (t) => {
  const { client } = node;
  const { queue } = fixture(t, client);
  await queue.sync();
  const inTransaction = (tx) => tx.publish(queue.name, "", unique);
  for (const publish of [
    () => client.publish(queue.name, "", unique),
    async () => (await client.publishMany(queue.name, [{ payload: "", ...unique }]))[0],
    async () => (await client.publishMany(queue.name, [{ payload: "", id: "a" }], { unique: "unfinished" }))[0],
    () => client.transaction(inTransaction),
  ]) {
    assert.deepEqual([(await publish()).outcome, (await publish()).outcome], ["published", "duplicate"]);
    await client.cancel(queue.name, { id: "a" });
  }
  const task = queue.task("t").using(unique);
  const handle = await client.transaction((tx) => task.using({ tx }).enqueue());
  assert.equal((await handle.state()).status, "ready");
});

test("an invalid use of unique fails before anything is sent", async (t) => {
  const sent = [];
  const client = await clientThrough(t, node, ({ method }) => void sent.push(method));
  const task = client.queue("unused").task("t");
  for (const [options, message] of [
    [{ unique: "unfinished" }, /unique needs an id/],
    [{ ...unique, replace: true }, /unique and replace/],
    [{ id: "a", unique: true }, /unique cannot be true/],
  ]) {
    const expected = { reason: "invalid_argument", message };
    await assert.rejects(task.using(options).enqueue(), expected);
    await assert.rejects(task.using(options).enqueueMany([[]]), expected);
    await assert.rejects(client.publish("unused", "", options), expected);
    await assert.rejects(
      client.transaction((tx) => task.using({ ...options, tx }).enqueue()),
      expected,
    );
  }
  const database = { query: async (text) => sent.push(text) };
  await assert.rejects(task.using({ ...unique, database }).enqueue(), /the outbox does not support unique/);
  assert.deepEqual(sent, []);
});

test("children cannot be unique", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const child = queue.task("child", () => {}).using({ unique: "unfinished" });
  const parent = queue.workflow("w", (flow) => flow.runAll("c", child, [[]]));
  serve();
  await assert.rejects((await parent.enqueue()).result(), /cannot be unique/);
});

test("a unique job gets no seed from a step", async (t) => {
  const { queue, start } = fixture(t, node.client);
  const task = queue.task("t", () => {});
  const parent = await start((flow) =>
    flow.step("enqueue", async (key) => {
      await task.using(unique).enqueue();
      await task.using({ id: "b" }).enqueue();
      return key;
    }),
  );
  const stepKey = await parent.result();
  // No response shows seeds, but a filter can match them.
  const withSeed = (id) => ({ state: "all", headers: { "almanac-seed": `${stepKey}//${id}` } });
  const countSeeded = async (id) => (await collect(node.client.listEvents(queue.name, withSeed(id)))).length;
  assert.deepEqual([await countSeeded("a"), await countSeeded("b")], [0, 1]);
});

/** Returns a unique task whose first request takes effect, and loses its response once the job has ended. */
async function losingFirstResponse(t, lostMethod, answerRetry) {
  const { queue, serve } = fixture(t, node.client);
  queue.task("t", () => {});
  serve();
  let requests = 0;
  const intercept = async ({ method, forward }) => {
    if (method !== lostMethod) return forward();
    requests++;
    if (requests === 2 && answerRetry) return answerRetry();
    if (requests > 1) return forward();
    await forward();
    await node.client.taskHandle(`${queue.name}/a`).result();
    return undefined;
  };
  const client = await clientThrough(t, node, intercept, { timeout: "3m" });
  return { client, topic: queue.name, task: client.queue(queue.name).task("t").using(unique) };
}

test("the retry of a publish starts no second job, although the first has ended", async (t) => {
  const { task, topic } = await losingFirstResponse(t, "Publish");
  assert.equal((await task.enqueue()).duplicate, false);
  assert.equal((await eventsOf(topic)).length, 1);
});

test("the retry of a commit starts no second job, although the first has ended", async (t) => {
  const { client, task, topic } = await losingFirstResponse(t, "Commit");
  await client.transaction((tx) => task.using({ tx }).enqueue());
  assert.equal((await eventsOf(topic)).length, 1);
});

for (const reason of ["not_found", "too_large", "permission_denied"]) {
  test(`after a lost response, ${reason} neither splits the batch nor repeats the enqueue`, async (t) => {
    const { task, topic } = await losingFirstResponse(t, "Publish", () => rejection(reason));
    const enqueues = [task.enqueue(), task.using({ id: "b" }).enqueue()];
    await Promise.all(enqueues.map((enqueue) => assert.rejects(enqueue, { reason: "unknown_outcome" })));
    assert.equal((await eventsOf(topic)).length, 2);
  });
}

test("a new client keeps the order of a unique and a plain publish, and close waits for both", async (t) => {
  await node.client.createTopic("order");
  const client = await clientThrough(t, node, ({ forward }) => forward());
  const publishes = [client.publish("order", "1", { ...unique, key: "k" }), client.publish("order", "2", { key: "k" })];
  await Promise.all([...publishes, client.close()]);
  assert.deepEqual(
    (await eventsOf("order")).map((event) => event.text()),
    ["1", "2"],
  );
});
