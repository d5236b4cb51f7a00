import assert from "node:assert/strict";
import { test } from "node:test";
import { clientThrough, collect, sharedNode } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();

const instructionsOf = (job) => [job.header("almanac-attempts"), job.header("almanac-expires-ms")];

test("attempts and expires reach a job by every way in, and not its children", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const task = queue.task("t", instructionsOf, { cron: "@yearly", expires: "1h" });
  const plain = queue.task("plain", instructionsOf);
  const options = { attempts: 3, expires: "2h" };
  const forwards = queue.task("forwards", async (job) => {
    const { task: _, ...headers } = job.headers;
    return (await plain.using({ headers }).enqueue()).result();
  });
  const parent = queue.workflow("parent", async (flow) => {
    await flow.receive("go");
    const [stated] = await flow.runAll("stated", plain.using({ attempts: 4, expires: "1d" }), [[]]);
    const [unstated] = await flow.runAll("unstated", plain, [[]]);
    return [instructionsOf(flow), stated.value, unstated.value];
  });
  serve();
  const handles = await Promise.all([
    task.enqueue(),
    task.using(options).using({ key: "k" }).enqueue(),
    node.client.transaction((tx) => task.using({ tx, ...options }).enqueue()),
    forwards.using(options).enqueue(),
    parent.using({ id: "parent", ...options }).signalOrStart("go", 1, []),
  ]);
  const [stated, none] = [
    ["3", "7200000"],
    [null, null],
  ];
  assert.deepEqual(await Promise.all(handles.map((handle) => handle.result())), [
    none, // The task's expires is only for its cron runs.
    stated,
    stated,
    none,
    [stated, ["4", "86400000"], none],
  ]);
});

test("the outbox takes attempts and expires without a request", async (t) => {
  const client = await clientThrough(t, node, assert.fail);
  const rows = [];
  const database = { query: async (_text, [, json]) => rows.push(...JSON.parse(json)) };
  await client.queue("q").task("t").using({ database, attempts: 3, expires: "1s" }).enqueue();
  assert.deepEqual(rows[0].headers, { task: "t", "almanac-attempts": "3", "almanac-expires-ms": "1000" });
});

test("a task's expires applies to its cron runs, and an unchanged rule is not stored again", async (t) => {
  const methods = [];
  const client = await clientThrough(t, node, ({ method, forward }) => {
    methods.push(method);
    return forward();
  });
  const { queue } = client.queue("cron").task("t", { cron: "@daily", expires: "1h" });
  await queue.sync();
  await queue.sync();
  assert.equal(methods.filter((method) => method === "Put").length, 1);
  const runs = await collect(node.client.listEvents("cron"), instructionsOf);
  assert.deepEqual(runs, [[undefined, "3600000"]]);
});

test("a job's attempts replace its task's, and limit the steps of a workflow", async (t) => {
  const { queue, serve, log } = fixture(t, node.client, { attempts: 3 });
  const fail = (note) => {
    log.push(note);
    raise(new Error("broken"));
  };
  const task = queue.task("t", (job) => fail(job.lastAttempt));
  const workflow = queue.workflow("w", async (flow) => {
    await flow.step("default", () => fail("default")).catch(() => {});
    await flow.step("own", () => fail("own"), { attempts: 3 }).catch(() => {});
  });
  serve();
  for (const attempts of [2, 4]) {
    await awaitStatus(await task.using({ attempts }).enqueue(), "dead");
    assert.deepEqual(log.splice(0), [...Array(attempts - 1).fill(false), true]);
    await (await workflow.using({ attempts }).enqueue()).result();
    assert.deepEqual(log.splice(0), [...Array(attempts).fill("default"), ...Array(Math.min(attempts, 3)).fill("own")]);
  }
});

test("a task's expires needs a rule", () => {
  const queue = node.client.queue("unused");
  const expected = { message: /needs a rule/, remedy: /on the enqueue/ };
  assert.throws(() => queue.task("unscheduled", { expires: "1h" }), expected);
  assert.throws(() => queue.workflow("unscheduled", () => {}, { expires: "1h" }), expected);
  queue.task("scheduled", { every: "1d", expires: "1h" });
});

test("invalid attempts and expiries are refused", () => {
  const queue = node.client.queue("unused");
  const task = queue.task("t");
  for (const attempts of [0, 1.5, "3", null, 1_000_001]) {
    assert.throws(() => task.using({ attempts }), { message: /integer from 1 to/ });
  }
  const expected = { reason: "invalid_argument", remedy: /how long after its due time/ };
  for (const expires of [0, -1, null, new Date(), Date.now(), Temporal.Now.instant(), new Date().toISOString()]) {
    assert.throws(() => task.using({ expires }), expected);
    assert.throws(() => queue.task("other", { cron: "@daily", expires }), expected);
  }
});
