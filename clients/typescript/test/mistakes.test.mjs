import assert from "node:assert/strict";
import { test } from "node:test";
import { Snooze } from "@almanacdb/client";
import { captureWarnings, collect, sharedNode } from "./support.mjs";

const node = sharedNode();

test("other settings for an existing topic or group cause a warning or an update", async (t) => {
  const [{ client }, warnings] = [node, captureWarnings(t)];
  const cases = [
    [
      (o) => client.createTopic("t", o),
      { retention: "1h", dedupWindow: 0 },
      { partitions: 3 },
      /retention 0 ms instead of 3600000 ms/,
    ],
    [
      (o) => client.createGroup("t", "g", o),
      { maxInFlight: 1, rateEvents: 1 / 60 },
      { ordered: true },
      /maxInFlight 0 instead of 1/,
    ],
  ];
  for (const [create, changeable, fixed, difference] of cases) {
    await create();
    await create(changeable);
    assert.match(warnings(), difference);
    await create({ ...changeable, update: true });
    await create();
    for (const [name, value] of Object.entries(changeable)) await create({ [name]: value });
    assert.equal(warnings(), "");
    await create(fixed);
    assert.match(warnings(), /cannot change/);
    await assert.rejects(create({ ...fixed, update: true }), { reason: "invalid_argument" });
  }
});

test("an option without an effect causes one warning", async (t) => {
  const [{ client }, warnings] = [node, captureWarnings(t)];
  await client.createTopic("options");
  for (const expected of ['publish ignores the option "jobId"; use "id"', ""]) {
    await client.publish("options", "", { jobId: "j", runAt: undefined, timeout: "1m" });
    assert.equal(warnings(), expected);
  }
  await client.publish("options", "", new Date());
  assert.match(warnings(), /not an object/);
  await client.transaction((tx) => tx.put("k", "", { ttl: 1 }));
  assert.match(warnings(), /tx.put ignores the option "ttl"/);
  await client.work("options", "g", () => {}, { rateEvents: 1 }).stop();
  assert.match(warnings(), /pass "rateEvents" to createGroup/);
});

test("the options of publishMany are defaults, and a negative delay means now", async () => {
  await node.client.createTopic("defaults");
  const events = [{ payload: 1 }, { payload: 2, delay: -3 }];
  const [later, now] = await node.client.publishMany("defaults", events, { delay: "1d" });
  assert.equal(Math.round((later.due - now.due) / 3600e3), 24);
  assert.equal(new Snooze(-3).delay, 0);
});

test("a watch ends at its timeout", () =>
  assert.rejects(collect(node.client.watch({ key: "never" }, { timeout: 200 })), { reason: "deadline_exceeded" }));

test("a value keeps its contents, or causes a warning", async (t) => {
  const [{ client }, warnings] = [node, captureWarnings(t)];
  await client.put("v", { to: new Set(["kim"]), by: new Map([["1", new Set()]]), empty: {}, none: null });
  assert.deepEqual((await client.get("v")).json(), { to: ["kim"], by: { 1: [] }, empty: {}, none: null });
  assert.equal(warnings(), "");
  const lossy = [Promise.resolve(), Number.NaN, new Error(), new Date(""), new Map([[{}, 1]]), new Set([1n]), /a/];
  lossy.push(new Set([1]).values(), Object.assign(new TypeError(), { code: 1 }), () => 1);
  for (const value of lossy) {
    await client.put("v", { value });
    assert.match(warnings(), /is stored as/);
  }
});

test("a type that loses data causes one warning", async (t) => {
  const warnings = captureWarnings(t);
  class Order {
    id = 17;
  }
  class Payment extends Order {
    #cents = 4200;
    get cents() {
      return this.#cents;
    }
  }
  class Refund extends Payment {}
  const task = node.client.queue("types").task("a");
  await task.enqueue(new Order(), new URL("https://example.com"));
  assert.equal(warnings(), "");
  for (const value of [new Refund(), new Uint8Array(1), Buffer.from("a"), new Map([[1, 2]])]) {
    await task.enqueue(value, value);
    assert.match(warnings(), new RegExp(`^.*${value.constructor.name}.*$`));
  }
  await node.client.put("numbered", new Map([[1, 2]]));
  assert.deepEqual((await node.client.get("numbered")).json(), { 1: 2 });
});
