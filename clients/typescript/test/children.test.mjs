import assert from "node:assert/strict";
import { test } from "node:test";
import { captureWarnings, sharedNode } from "./support.mjs";

const node = sharedNode();
const parent = { id: "parent" };

/** Runs `first` as a parent's first attempt, and returns the indexes of the children that its list then gets. */
async function pair(topic, first, list) {
  await node.client.createTopic(topic, { partitions: 1 });
  await node.client.createGroup(topic, "g", { backoff: 1 });
  await node.client.publish(topic, "", parent);
  const handler = async (job) => {
    if (job.id !== parent.id) return Number(job.id.split("-")[1]);
    if (job.attempt > 1) return (await job.runAll("all", topic, "g", list)).map(({ value }) => value);
    await first(job, topic);
    throw new Error("again");
  };
  node.client.work(topic, "g", handler, { results: true, concurrency: 200, onError() {} });
  return node.client.result(topic, "g", parent);
}

const publishing = (list) => (job, topic) => job.runAll("all", topic, "g", list);
const children = (...payloads) => payloads.map((payload) => ({ payload }));

test("runAll pairs a reordered list with its own outcomes", async (t) => {
  const warnings = captureWarnings(t);
  const list = [
    ...children("same", "same", "9007199254740992", "9007199254740993"),
    { payload: "same", key: "k" },
    { payload: "same", headers: { task: "other" } },
  ];
  const first = [...list, { payload: [{ a: 1, b: 2 }], headers: { traceparent: "1" }, delay: 1 }];
  const second = [...list, { payload: [{ b: 2, a: 1 }], headers: { traceparent: "2" } }].reverse();
  assert.deepEqual(await pair("reordered", publishing(first), second), [6, 5, 4, 3, 2, 0, 1]);
  assert.equal(warnings(), "");
});

test("runAll warns about any other change, and keeps the stored order", async (t) => {
  const warnings = captureWarnings(t);
  for (const [i, payloads] of [[], [2], [2, 2], [3, 1], [2, 1, 3]].entries()) {
    assert.deepEqual(await pair(`changed${i}`, publishing(children(1, 2)), children(...payloads)), [0, 1]);
    assert.match(warnings(), /^runAll "all" lists other children.*in a step.*$/);
  }
});

test("runAll reads a record of 0.2.0, which has no hashes", async (t) => {
  const warnings = captureWarnings(t);
  const released = (job, topic) =>
    job.transaction("all", (tx) => {
      for (const i of [0, 1]) tx.publish(topic, i, { id: `child-${i}` });
      return { originalTopic: topic, idPrefix: "child", keys: ["", ""] };
    });
  assert.deepEqual(await pair("released", released, children(0, 1)), [0, 1]);
  assert.equal(warnings(), "");
  assert.deepEqual(await pair("shortened", released, children(1)), [0, 1]);
  assert.match(warnings(), /lists other children/);
});

test("runAll accepts ordering keys that leave no room for the hashes", async () => {
  const list = Array(763).fill({ payload: 1, key: "k".repeat(255) });
  assert.deepEqual(await pair("crowded", publishing(list), list), [...list.keys()]);
});
