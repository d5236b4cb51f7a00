import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { DeliveryAction, Events } from "@almanacdb/client/api/events";
import { Groups } from "@almanacdb/client/api/groups";
import { GroupMode } from "@almanacdb/client/api/policy";
import {
  aborted,
  captureWarnings,
  clientThrough,
  collect,
  deferred,
  rejection,
  sharedNode,
  until,
} from "./support.mjs";

const node = sharedNode();
const group = "workers";
const day = 86_400_000n;
const serve = (queues, options) => node.client.serve(queues, { onError() {}, ...options });
const policyOf = async (topic) => (await node.client.call(Groups.method.describe, { topic, group })).group.policy;
const awaitStatus = (handle, want) => until(async () => (await handle.state()).status === want);
const fail = (job) => Promise.reject(new Error(`failure ${job.failures + 1}`));
const denying = (t, ...methods) =>
  clientThrough(t, node, ({ method, forward }) =>
    methods.includes(method) ? rejection("permission_denied") : forward(),
  );

test("the first enqueue creates a queue with its defaults, and a producer alters nothing", async (t) => {
  const task = node.client.queue("new").task("a");
  const describe = () => node.client.call(Events.method.describeTopic, { name: "new" });
  await assert.rejects(describe(), { reason: "not_found" });
  const handle = await task.enqueue(17, undefined);
  assert.match(`${handle}`, /^new\/[\da-f]{32}$/);
  const event = await node.client.getEvent("new", handle);
  assert.deepEqual([event.header("task"), event.text()], ["a", '{"args":[17]}']);

  await node.client.queue("new", { attempts: 99, retention: "1d" }).task("a").enqueue();
  await (await denying(t, "CreateTopic", "Create")).queue("new").task("a").enqueue();
  const { maxAttempts, maxDeliveries, backoffMaxMs, deadRetentionMs } = await policyOf("new");
  assert.deepEqual([maxAttempts, maxDeliveries, backoffMaxMs, deadRetentionMs], [36, 51, day / 24n, 0n]);
  assert.equal((await describe()).topic.retentionMs, 7n * day);
});

test("jobs are enqueued in bulk and in transactions, and run inside their middleware", async () => {
  const queue = node.client.queue("sums");
  const add = queue.task("add", (_job, a, b = 10) => a + b);
  const rollBack = (tx) =>
    add
      .using({ tx, id: "never" })
      .enqueue(0)
      .then(() => assert.fail("undo"));
  await assert.rejects(node.client.transaction(rollBack), /undo/);
  const first = await node.client.transaction((tx) => add.using({ tx }).enqueue(1));
  const handles = [first, ...(await add.enqueueMany([[2], [3, 4]]))];
  serve([queue], {
    middleware: ["queue", "task"].map((field) => async (call, next) => `${call[field]} ${await next()}`),
  });
  assert.deepEqual(await Promise.all(handles.map((handle) => handle.result())), [
    "sums add 11",
    "sums add 12",
    "sums add 7",
  ]);
  await assert.rejects(node.client.taskHandle("sums/never").result({ timeout: 50 }), { reason: "deadline_exceeded" });
});

test("a generated ID is a version 7 UUID without hyphens, so it starts with the time", async () => {
  const before = Date.now();
  const { id } = await node.client.queue("ids").task("a").enqueue();
  const time = Number.parseInt(id.slice(0, 12), 16);
  assert.match(id, /^[\da-f]{12}7[\da-f]{3}[89ab][\da-f]{15}$/);
  assert.ok(before <= time && time <= Date.now(), id);
});

test("a rebuilt handle waits for its job, and reads progress, signals and cancels", async () => {
  const handle = node.client.taskHandle("handles/a%2Fb/k%20%C3%A4");
  const result = handle.result();
  assert.equal((await handle.state()).status, "unknown");
  const queue = node.client.queue("handles");
  const task = queue.workflow("wait", async (flow) => {
    flow.progress(50);
    return (await flow.receive("go")).value;
  });
  serve([queue]);
  assert.equal(`${await task.using({ id: "a/b", delay: "1h" }).using({ key: "k ä" }).enqueue()}`, `${handle}`);
  assert.equal((await node.advanceJob(handle)).progress, 50);
  await handle.sendSignal("go", 7);
  assert.equal(await result, 7);

  for (const cancel of [(job) => job.cancel(), (job) => node.client.transaction((tx) => job.cancel({ tx }))]) {
    const job = await task.enqueue();
    await awaitStatus(job, "snoozed");
    await cancel(job);
    await assert.rejects(job.result(), { status: "cancelled" });
  }
});

test("a task has its own attempts, backoff and time limit", async () => {
  const queue = node.client.queue("limits", { attempts: 5, backoff: 1 });
  const crashed = await queue.task("crashed", () => "ran", { attempts: 1 }).enqueue();
  const { events } = await node.client.call(Events.method.receive, { topic: "limits", group });
  const updates = [{ id: events[0].id, action: DeliveryAction.EXTEND, durationMs: 1n }];
  await node.client.call(Events.method.updateDeliveries, { topic: "limits", group, updates });
  const stepwise = async (job) => {
    await job.step(`step ${job.attempt}`, () => {});
    return job.attempt < 4 ? fail(job) : "done";
  };
  const steps = await queue.task("steps", stepwise, { attempts: 2 }).enqueue();
  const usual = await queue.task("usual", fail).enqueue();
  const more = await queue.task("more", fail, { attempts: 7 }).enqueue();
  const hung = await queue
    .task("hung", (job) => aborted(job.signal).then(() => {}), { attempts: 1, timeout: 20 })
    .enqueue();
  const slow = await queue.task("slow", fail, { attempts: 3, backoff: "1d", maxBackoff: "1w" }).enqueue();
  serve([queue], { concurrency: 5 });
  assert.equal(await steps.result(), "done");
  assert.equal(await crashed.result(), "ran"); // Its only attempt had never started.
  assert.equal((await policyOf("limits")).maxAttempts, 36);
  await assert.rejects(usual.result(), { error: /failure 5/ });
  await assert.rejects(more.result(), { error: /failure 7/ });
  await assert.rejects(hung.result(), { error: /time limit of 20 ms/ });
  const { next } = await node.advanceJob(slow);
  assert.equal(Math.round((next - (await node.now())) / Number(day)), 2);
  assert.equal((await node.advanceJob(slow)).status, "dead");
});

test("jobs that fail together are retried at different times", async () => {
  const task = node.client.queue("jitter").task("a", fail, { backoff: "300d" });
  const handles = await task.enqueueMany(Array(8).fill([]));
  serve([task.queue]);
  for (const handle of handles) await awaitStatus(handle, "backoff");
  const times = await Promise.all(handles.map(async (handle) => (await handle.state()).next));
  assert.ok(Math.max(...times) - Math.min(...times) > day);
});

test("a worker runs the jobs of other producers, and gives up on malformed ones", async () => {
  const queue = node.client.queue("format");
  queue.task("echo", (_job, ...args) => args);
  queue.task("nested", (_job, n) => n, { parse: async ([args]) => args });
  queue.task("strict", () => {}, { parse: () => assert.fail("not a number") });
  await queue.sync();
  serve([queue]);
  const run = async (payload, headers = { task: "echo" }) =>
    node.client.result("format", group, await node.client.publish("format", payload, { headers }));
  assert.deepEqual(await run(""), []);
  assert.deepEqual(await run({ args: [1], kwargs: { a: 2 } }), [1, { a: 2 }]);
  for (const payload of ["{", [1], { args: 1 }, { kwargs: [] }, { user_id: 17 }, { args: [], v: 2 }]) {
    await assert.rejects(run(payload), /cannot decode/);
  }
  assert.equal(await run({ args: [[7]] }, { task: "nested" }), 7);
  await assert.rejects(run("", { task: "nested" }), /parse must return/);
  await assert.rejects(run("", {}), /no header "task"/);
  await assert.rejects(run("", { task: "strict" }), /not a number/);
});

test("a result that cannot be stored does not repeat the task", async () => {
  let runs = 0;
  const task = node.client.queue("unstorable", { backoff: 1 }).task("a", (_job, large) => {
    runs++;
    return large ? "x".repeat(300_000) : 1n;
  });
  serve([task.queue]);
  await assert.rejects((await task.enqueue(false)).result(), { error: /as JSON/ });
  await assert.rejects((await task.enqueue(true)).result(), { error: /the limit is/ });
  assert.equal(runs, 2);
});

test("a producer creates a deleted queue again", async () => {
  const task = node.client.queue("deleted").task("a");
  await task.enqueue();
  const deleteQueue = () => node.client.call(Events.method.deleteTopic, { name: "deleted" });
  for (const enqueue of [() => task.enqueue(), () => task.enqueueMany([[]])]) {
    await deleteQueue();
    await enqueue();
  }
  const enqueueInTransaction = () => node.client.transaction((tx) => task.using({ tx }).enqueue());
  await deleteQueue();
  await assert.rejects(enqueueInTransaction(), { reason: "not_found" });
  await enqueueInTransaction();
});

test("a worker orders a queue that a producer has created", async () => {
  const handle = await node.client.queue("ordered").task("a").enqueue();
  serve([node.client.queue("ordered", { ordered: true }).task("a", () => 7).queue]);
  assert.equal(await handle.result(), 7);
  await node.client.queue("ordered").sync();
  assert.equal((await policyOf("ordered")).mode, GroupMode.ORDERED);
});

test("a deploy switches between an order and a limit per key", async () => {
  for (const options of [
    { keyInFlight: 2 },
    { ordered: true },
    { ordered: false, keyInFlight: 2 },
    { ordered: true, keyInFlight: 1 },
  ]) {
    await node.client.queue("switched", options).sync();
    const { mode, keyInFlight } = await policyOf("switched");
    assert.deepEqual([mode === GroupMode.ORDERED, keyInFlight], [options.ordered ?? false, options.keyInFlight]);
  }
});

test("a queue can have the most attempts that a group allows", async () => {
  await node.client.queue("persistent", { attempts: 1_000_000 }).sync();
  assert.equal((await policyOf("persistent")).maxDeliveries, 1_000_000);
});

test("an unknown task is reported, and waits for a worker that knows it", async () => {
  const queue = node.client.queue("deploy");
  const task = queue.task("later");
  const handle = await task.enqueue();
  const reported = deferred();
  serve([queue], { onError: reported.resolve });
  assert.equal((await reported.promise).reason, "unknown_task");
  task.implement((job) => job.failures);
  await node.advanceJob(handle);
  assert.equal(await handle.result(), 0);
});

test("a worker applies what differs, keeps pauses, and prunes only on request", async (t) => {
  const ran = deferred();
  const declare = (client, options) => {
    const queue = client.queue("cron", options);
    queue.task("daily", () => ran.resolve(), { cron: "@daily", attempts: 40 });
    queue.task("weekly", () => {}, { every: "1w" });
    return queue;
  };
  const rules = () => collect(node.client.listSchedules("cron"), ({ name, paused }) => `${name} ${paused}`);
  await node.client.queue("cron").sync();
  serve([declare(node.client)]);
  await until(async () => (await rules()).length === 2);
  await node.advance("1d");
  await ran.promise;

  await node.client.pauseSchedule("cron", "task.daily");
  await node.client.putSchedule("cron", "task.manual", { every: "1w" });
  await node.client.call(Groups.method.alter, { topic: "cron", group, policy: { paused: true } });
  const settings = { rateEvents: 1 / 3, retention: "1d", backoff: "2h" };
  await declare(node.client, settings).sync();
  await declare(await denying(t, "CreateTopic", "AlterTopic", "Alter", "Put"), settings).sync();
  const warning = once(process, "warning");
  await node.client.queue("cron").sync();
  assert.match((await warning)[0].message, /"task.daily"/);
  const { paused, backoffMs, maxAttempts, maxDeliveries } = await policyOf("cron");
  assert.deepEqual([paused, backoffMs, maxAttempts, maxDeliveries], [true, day / 12n, 40, 55]);
  assert.deepEqual(await rules(), ["task.daily true", "task.manual false", "task.weekly false"]);
  await node.client.queue("cron").sync({ prune: true });
  assert.deepEqual(await rules(), ["task.manual false"]);
});

test("an unchanged rule is not written again, however it is spelled", async (t) => {
  for (const client of [node.client, await denying(t, "Put")]) {
    const queue = client.queue("spelling");
    queue.task("a", fail, { cron: " 0  3 * * MON ", timeZone: "Europe/Berlin" });
    queue.task("b", fail, { cron: "0 0 3 * * * *", timeZone: "UTC" });
    await queue.sync();
  }
});

test("a free slot takes a job of the first queue that has one", async () => {
  const order = [];
  const { client } = node;
  const [high, low] = ["high", "low"].map((name) => client.queue(name, { partitions: 1 }));
  const urgent = high.task("a", (_job, name) => order.push(name));
  const bulk = low.task("a", (_job, name) => order.push(name));
  await urgent.enqueueMany([["a"], ["b"], ["c"]]);
  const handles = await bulk.enqueueMany([["y"], ["z"]]);
  const worker = client.serve([high, low]);
  await Promise.all(handles.map((handle) => handle.result()));
  await worker.stop();
  assert.deepEqual(order, ["a", "b", "c", "y", "z"]);
});

test("large jobs keep their priority", async () => {
  const order = [];
  const { client } = node;
  const queues = ["large", "small"].map((name) => client.queue(name, { partitions: 1 }));
  const [large, small] = queues.map((queue) => queue.task("a", () => order.push(queue.name)));
  for (let i = 0; i < 30; i++) await large.enqueue("x".repeat(200_000));
  await small.enqueue();
  const worker = client.serve(queues, { concurrency: 40 });
  await until(() => order.length === 31);
  await worker.stop();
  assert.equal(order.indexOf("small"), 30);
});

test("undefined does not silently become null", async () => {
  const task = node.client.queue("gaps").task("a");
  await assert.rejects(task.enqueue(undefined, "x"), /only the last arguments/);
  await assert.rejects(task.enqueueMany([[undefined, "x"]]), /only the last arguments/);
  await assert.rejects(task.enqueue([undefined]), /at index 0 undefined/);
});

test("queues share one pool, and a job without a slot goes to another worker", async () => {
  const finish = deferred();
  let running = 0;
  const block = () => {
    running++;
    return finish.promise;
  };
  const tasks = ["one", "two"].map((name) => node.client.queue(name).task("a", block));
  serve(tasks.map(({ queue }) => queue));
  try {
    await tasks[1].enqueue();
    await until(() => running > 0);
    const handle = await tasks[0].enqueue();
    serve([node.client.queue("one").task("a", () => "elsewhere").queue]);
    assert.deepEqual([await handle.result(), running], ["elsewhere", 1]);
  } finally {
    finish.resolve();
  }
});

test("a queue that cannot be served ends the worker", async () => {
  const { queue } = node.client.queue("bad").task("a", fail, { cron: "often" });
  await assert.rejects(serve([node.client.queue("good"), queue]).done, { reason: "invalid_argument" });
});

test("an undefined transaction or a pool is refused", async () => {
  const task = node.client.queue("undefined").task("a");
  const handle = await task.using({ delay: 1 }).using({ key: "k" }).enqueue();
  await node.client.transaction((tx) => task.using({ tx, database: undefined }).using({ delay: 1 }).enqueue());
  assert.throws(() => task.using({ database: undefined }), { message: /^database is undefined/ });
  await assert.rejects(handle.cancel({ tx: undefined }), { message: /^tx is undefined/ });
  const database = { idleCount: 0, query: assert.fail };
  assert.throws(() => task.using({ database }), /database is a pool/);
  await assert.rejects(handle.sendSignal("go", 1, { database }), /database is a pool/);
});

test("a signal or cancel that finds no job names the outbox", async (t) => {
  const warnings = captureWarnings(t);
  const handle = node.client.taskHandle("absent/j");
  const error = { reason: "not_found", message: /outbox, pass the option database/ };
  await assert.rejects(handle.cancel(), error);
  await node.client.queue("absent").sync();
  await assert.rejects(handle.sendSignal("go"), error);
  assert.equal(await handle.cancel(), "not_found");
  assert.match(warnings(), error.message);
});

test("a handle's signal commits with a transaction", async () => {
  const task = node.client.queue("approvals").workflow("a", async (flow) => (await flow.receive("go")).value);
  const handle = await task.enqueue();
  const undone = node.client.transaction((tx) => handle.sendSignal("go", 1, { tx }).then(() => assert.fail("undo")));
  await assert.rejects(undone, /undo/);
  await node.client.transaction((tx) => handle.sendSignal("go", 2, { tx }));
  serve([task.queue]);
  assert.equal(await handle.result(), 2);
});

test("mistakes in tasks are rejected at once", async () => {
  const queue = node.client.queue("mistakes");
  const task = queue.task("a", fail);
  for (const mistake of [
    () => node.client.queue("q", { rate: 1 }),
    () => node.client.taskHandle("q/%"),
    () => queue.task("a"),
    () => queue.task("b", {}, fail),
    () => queue.task("b", { attempts: 0 }),
    () => queue.task("b", { timeZone: "UTC" }),
    () => task.implement(fail),
    () => task.using({ backoff: 1 }),
    () => task.using({ database: null }),
    () => task.using({ replace: true }).enqueue(),
    () => task.using({ id: "x" }).enqueueMany([[], []]),
    () => task.enqueueMany([1]),
    () => task.enqueue(1n),
    () => serve(queue),
    () => serve([queue, queue]),
  ]) {
    await assert.rejects(async () => mistake(), { reason: "invalid_argument" }, `${mistake}`);
  }
});

test("an integer that JavaScript would round makes a dead letter", async () => {
  const queue = node.client.queue("rounded");
  const exact = [2 ** 53, 2 ** 60, 1e21, 0.1 + 0.2, '" 9007199254740993'];
  const handle = await queue.task("echo", (_job, value) => value).enqueue(exact);
  await node.client.publish("rounded", '{"args": [-9007199254740993]}', { id: "j", headers: { task: "echo" } });
  serve([queue]);
  assert.deepEqual(await handle.result(), exact);
  await assert.rejects(node.client.taskHandle("rounded/j").result(), { status: "dead", message: /9007199254740993/ });
});

test("a worker warns if its queue keeps finished jobs forever without being told to", async (t) => {
  const warnings = captureWarnings(t);
  await node.client.createTopic("forever");
  await node.client.queue("forever", { retention: 0 }).sync();
  await node.client.queue("a-week").sync();
  assert.equal(warnings(), "");
  const task = node.client.queue("forever").task("a", () => {});
  serve([task.queue]);
  await (await task.enqueue()).result();
  assert.match(warnings(), /"forever" keeps its finished jobs forever.*retention: 0/);
});

test("a handle says whether its job was dropped as a duplicate, also after a lost response", async (t) => {
  let publishes = 0;
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    const response = await forward();
    if (method !== "Publish") return response;
    publishes++;
    return publishes % 2 === 0 ? response : undefined;
  });
  const task = client.queue("taken").task("a");
  const named = task.using({ id: "x", delay: "1h" });
  assert.equal((await task.enqueue()).duplicate, false);
  assert.equal((await named.enqueue()).duplicate, false);
  assert.equal((await named.enqueue()).duplicate, true);
  assert.equal((await named.enqueueMany([[]]))[0].duplicate, true);
  assert.equal((await named.using({ replace: true }).enqueue()).duplicate, false);
  assert.equal((await client.transaction((tx) => named.using({ tx }).enqueue())).duplicate, undefined);
});

test("the runs of a rule without overlap do not pile up", async (t) => {
  const declare = (client, overlap) => client.queue("sweeps").task("a", fail, { every: "5m", overlap }).queue;
  await declare(node.client).sync();
  await declare(node.client, false).sync();
  await declare(await denying(t, "Put"), false).sync();
  await node.advance("1h");
  await until(async () => (await node.client.getSchedule("sweeps", "task.a")).skipped >= 10);
});
