import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { sharedNode } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();

class Order {
  id = 17;
}

class Payment extends Order {
  #cents = 4200;
  get cents() {
    return this.#cents;
  }
}

const losses = [
  [Number.NaN, /member "value" is NaN/],
  [-Infinity, /Infinity/],
  [new Date(""), /invalid Date/],
  [Promise.resolve(1), /await it/],
  [new Map([[{}, 1]]), /no string/],
  [new Map([[1, 2]]), /no string/],
  [new Map([["a", Number.NaN]]), /NaN/],
  [new Set([1n]), /BigInt/],
  [[undefined], /at index 0 undefined/],
  [Buffer.from("a"), /toBase64/],
  [new Uint8Array(1), /toBase64/],
  [new ArrayBuffer(1), /toBase64/],
  [new Float32Array(1), /Float32Array/],
  [new Set([1]).values(), /iterable/],
  [Object.assign(new TypeError(), { code: 1 }), /an error/],
  [() => 1, /a function.*\.rows/],
  [Symbol("s"), /a symbol/],
  [/a/, /RegExp/],
  [new Response("a"), /Response/],
  [new (class Refund extends Payment {})(), /Refund.*toJSON/],
];

test("a value that JSON would damage fails its call", async () => {
  const task = node.client.queue("losses").workflow("w");
  const handle = await task.enqueue();
  for (const [value, message] of losses) {
    const error = { reason: "invalid_argument", message };
    await assert.rejects(node.client.put("lost", { value }), error);
    await assert.rejects(task.enqueue({ value }), error);
    await assert.rejects(handle.sendSignal("s", { value }), error);
  }
  await assert.rejects(node.client.put("lost", new Blob(["a"])), /Blob/);
  await assert.rejects(node.client.put("lost", Number.NaN), /it is NaN/);
  assert.equal(await node.client.get("lost"), undefined);
  assert.equal(await task.queue.jobs.count({ state: "ready" }), 1);
});

test("a value that JSON can hold is stored unchanged", async () => {
  class Unset {
    validate() {}
  }
  class Page {
    items = [1];
    *[Symbol.iterator]() {
      yield* this.#all();
    }
    #all() {
      return this.items;
    }
  }
  class Money extends Payment {
    toJSON() {
      return this.cents;
    }
  }
  for (const [value, json] of [
    [{ to: new Set(["kim"]), by: new Map([["1", new Set()]]) }, '{"to":["kim"],"by":{"1":[]}}'],
    [{ none: null, absent: undefined, constructor: null }, '{"none":null,"constructor":null}'],
    [[Object.create(null), runInNewContext("({})"), new Unset()], "[{},{},{}]"],
    [[new Order(), new Page(), new Money()], '[{"id":17},{"items":[1]},4200]'],
    [[new Date(0), Temporal.Duration.from({ seconds: 30 })], '["1970-01-01T00:00:00.000Z","PT30S"]'],
  ]) {
    await node.client.put("kept", value);
    assert.equal((await node.client.get("kept")).text(), json);
  }
});

test("a result or a step's value that JSON would damage makes the job dead after one run", async (t) => {
  const { queue, serve, log } = fixture(t, node.client);
  const price = () => log.push("run") && { price: Number.NaN };
  const tasks = [
    queue.task("result", price),
    queue.task("step", (job) => job.step("price", price)),
    queue.workflow("result", price),
    queue.workflow("step", (flow) => flow.step("price", price).catch(() => 0)),
  ];
  serve();
  for (const task of tasks) {
    await assert.rejects((await task.enqueue()).result(), { status: "dead", message: /"price" is NaN/ });
  }
  assert.equal(log.length, tasks.length);
});

test("a handler and a step may return the Promise.all of calls without results", async (t) => {
  const notifyAll = () => Promise.all([1, 2].map(async () => {}));
  const handle = await fixture(t, node.client).start((flow) => flow.step("notify", notifyAll).then(notifyAll));
  assert.deepEqual(await handle.result(), [null, null]);
});

test("a workflow may return the results of runAll with a failed child", async (t) => {
  const { queue, start } = fixture(t, node.client);
  const child = queue.task("child", () => raise("no stock"), { attempts: 1 });
  const [{ reason }] = await (await start((flow) => flow.runAll("all", child, [[]]))).result();
  assert.deepEqual([reason.name, reason.status, reason.error], ["JobError", "dead", "no stock"]);
});

test("a workflow may return the results of Promise.allSettled with a failed step, and pass them on", async (t) => {
  const { queue, start } = fixture(t, node.client);
  const child = queue.task("child", (_job, [{ reason }]) => reason);
  const handle = await start(async (flow) => {
    const results = await Promise.allSettled([flow.step("pay", () => raise(new TypeError("no")), { attempts: 1 })]);
    const [{ value }] = await flow.runAll("report", child, [[results]]);
    await flow.sleep("replay", 100);
    return [results, value];
  });
  const fields = { name: "StepError", step: "pay", type: "TypeError" };
  assert.deepEqual(await handle.result(), [[{ status: "rejected", reason: { ...fields, message: "no" } }], fields]);
});

test("a restart takes a Temporal value only if the workflow has parse", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const body = async (flow, pause) => {
    await flow.step("first", () => {});
    return pause ? pause.seconds : flow.restart(Temporal.Duration.from("PT3S"));
  };
  const plain = queue.workflow("plain", body);
  const parsing = queue.workflow("parsing", body, { parse: (args) => args.map(Temporal.Duration.from) });
  serve();
  await assert.rejects((await plain.enqueue()).result(), { status: "dead", message: /Temporal.Duration.*parse/ });
  assert.equal(await (await parsing.enqueue()).result(), 3);
});

test("a parent still finds the children that it has published with a lossy argument", async (t) => {
  const { queue, start } = fixture(t, node.client);
  const child = queue.task("child", (_job, ...args) => args);
  let args = [null, { 1: 2 }, {}];
  const handle = await start(async (flow) => {
    const [{ value }] = await flow.runAll("all", child, [args]);
    await flow.receive("go");
    return value;
  });
  await awaitStatus(handle, "snoozed");
  // 0.5.0 has published the same bytes for these arguments.
  args = [Number.NaN, new Map([[1, 2]]), new Map([[{}, 1]])];
  await handle.sendSignal("go");
  assert.deepEqual(await handle.result(), [null, { 1: 2 }, {}]);
  await assert.rejects(
    (await queue.workflow("new", (flow) => flow.runAll("all", child, [args])).enqueue()).result(),
    /NaN/,
  );
});

test("each entry with calls is marked as strict", async (t) => {
  const { start, history } = fixture(t, node.client);
  const handle = await start(async (flow, restarted) => {
    await flow.step("first", () => {});
    await flow.receive("go");
    return restarted || flow.restart(true);
  });
  const marks = async () => (await history(handle)).map(({ strict }) => strict);
  await awaitStatus(handle, "snoozed");
  assert.deepEqual(await marks(), [true, undefined, true]);
  await handle.sendSignal("go");
  await handle.sendSignal("go");
  await handle.result();
  assert.deepEqual(await marks(), [undefined, true, true]);
});
