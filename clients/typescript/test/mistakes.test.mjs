import assert from "node:assert/strict";
import { Readable } from "node:stream";
import { test } from "node:test";
import { Snooze } from "@almanacdb/client";
import { Events } from "@almanacdb/client/api/events";
import { Groups } from "@almanacdb/client/api/groups";
import { GroupMode } from "@almanacdb/client/api/policy";
import { clientThrough, collect, rejection, sharedNode } from "./support.mjs";
import { fixture } from "./workflow-support.mjs";

const node = sharedNode();

const reason = "invalid_argument";

test("createTopic applies its settings to an existing topic, and refuses other partitions", async () => {
  const { client } = node;
  await client.createTopic("t", { partitions: 2, dedupWindow: "1h" });
  await client.createTopic("t", { retention: "2h" });
  await client.createTopic("t");
  await assert.rejects(client.createTopic("t", { partitions: 3, retention: "1s" }), {
    reason,
    message: /cannot change/,
  });
  const { topic } = await client.call(Events.method.describeTopic, { name: "t" });
  assert.deepEqual([topic.partitions, topic.retentionMs, topic.dedupWindowMs], [2, 7_200_000n, 3_600_000n]);
});

test("createGroup applies its settings to an existing group, but not its start", async (t) => {
  const { client } = node;
  await client.createTopic("books");
  await client.createGroup("books", "g", { keyInFlight: 3, maxAttempts: 7 });
  const event = await client.publish("books", "");
  const settings = { ordered: true, maxInFlight: 1, rateEvents: 1 / 60, start: "latest" };
  await client.createGroup("books", "g", settings);
  await client.createGroup("books", "g");
  const { policy } = (await client.call(Groups.method.describe, { topic: "books", group: "g" })).group;
  assert.deepEqual([policy.mode, policy.maxInFlight, policy.maxAttempts], [GroupMode.ORDERED, 1, 7]);
  assert.equal((await client.getEvent("books", event)).groups.g, "unsettled");

  const denyChanges = ({ method, forward }) => (method === "Alter" ? rejection("permission_denied") : forward());
  const consumer = await clientThrough(t, node, denyChanges);
  await consumer.createGroup("books", "g", settings);
  await assert.rejects(consumer.createGroup("books", "g", { ordered: false }), { reason: "permission_denied" });
});

test("createGroup adjusts the unstated end of the backoff, for a new and an existing group", async () => {
  const { client } = node;
  await client.createTopic("pauses");
  const apply = async (options) => {
    await client.createGroup("pauses", "g", options);
    const { policy } = (await client.call(Groups.method.describe, { topic: "pauses", group: "g" })).group;
    return [policy.backoffMs, policy.backoffMaxMs];
  };
  assert.deepEqual(await apply({ maxBackoff: 500 }), [500n, 500n]);
  assert.deepEqual(await apply({ backoff: "10m" }), [600_000n, 600_000n]);
  assert.deepEqual(await apply({ maxBackoff: "1m" }), [60_000n, 60_000n]);
  await assert.rejects(apply({ backoff: "2m", maxBackoff: "1m" }), { reason });
});

test("a reference to an event has no unknown members", async () => {
  const { client } = node;
  await client.createTopic("refs");
  const published = await client.publish("refs", "", { id: "r", key: "k", delay: "1h" });
  await assert.rejects(client.cancel("refs", { id: "r", orderingKey: "other" }), { reason, message: /use "key"/ });
  await assert.rejects(client.cancel("refs", { ...published, force: true }), { reason, message: /"force"/ });
  const event = await client.getEvent("refs", JSON.parse(JSON.stringify(published)));
  for (const ref of [event, { ...event }]) assert.equal((await client.getEvent("refs", ref)).state, "pending");
});

test("a workflow dies of a signal, or a publish without an ID, outside a step", async (t) => {
  const { client } = node;
  await client.createTopic("effects");
  const { queue, serve } = fixture(t, client);
  const target = await queue.workflow("target", (flow) => flow.receive("go")).enqueue();
  const effects = [
    () => client.publish("effects", ""),
    () => client.publishMany("effects", [{ payload: "" }]),
    () => client.transaction((tx) => tx.publish("effects", "")),
    () => client.sendSignal(queue.name, target, "other"),
    () => target.sendSignal("other"),
  ];
  const outside = queue.workflow("outside", (_flow, i) => effects[i]().catch(() => {}));
  const allowed = queue.workflow("allowed", async (flow) => {
    await client.publish("effects", "", { id: "once" });
    await flow.step("signal", () => target.sendSignal("go"));
  });
  serve();
  for (const i of effects.keys()) {
    await assert.rejects((await outside.enqueue(i)).result(), { status: "dead", message: /outside a step/ });
  }
  await (await allowed.enqueue()).result();
  assert.deepEqual(await collect(client.listEvents("effects", { state: "all" }), ({ id }) => id), ["once"]);
});

test("an unknown option fails its call before any effect", async () => {
  const { client } = node;
  await client.createTopic("options");
  await client.put("k", "theirs", { ttl: undefined, timeout: "1m" });
  for (const [mistake, message] of [
    [() => client.put("k", "mine", { ifNotExists: true }), 'put has no option "ifNotExists"; use "ifAbsent"'],
    [() => client.delete("k", { keySpace: "staging" }), /use "keyspace"/],
    [() => client.publish("options", "", { runAt: new Date() }), /use "at"/],
    [() => client.publishMany("options", [{ payload: 1 }, { payload: 2, jobId: "j" }]), /use "id"/],
    [() => client.transaction((tx) => tx.put("k", "", { ttl: 1 })), /tx.put has no option "ttl"; it takes keyspace/],
    [() => client.transaction(() => {}, { retries: 1 }), /no option "retries"/],
    [() => client.createTopic("options", { update: true }), /no option "update"/],
    [async () => client.work("options", "g", () => {}, { rateEvents: 1 }), /pass "rateEvents" to createGroup/],
  ]) {
    await assert.rejects(mistake(), { reason, message });
  }
  assert.equal((await client.get("k")).text(), "theirs");
  assert.deepEqual(await collect(client.listEvents("options", { state: "all" })), []);
});

test("a value in place of the options is refused", async () => {
  const task = node.client.queue("misplaced").task("a");
  const error = { reason, message: /must be an object/ };
  const values = ["1h", 5, [], new Date(), Temporal.Duration.from("PT1H"), Promise.resolve({}), AbortSignal.abort()];
  for (const value of values) {
    await assert.rejects(node.client.publish("misplaced", "", value), error);
    assert.throws(() => task.using(value), error);
  }
  const worker = node.client.serve([task.queue]);
  await assert.rejects(worker.stop("20s"), error);
  await worker.stop("SIGTERM");
});

test("a task's step refuses the options of a workflow's step", async (t) => {
  const { queue, serve, log } = fixture(t, node.client);
  const task = queue.task("t", (job) => job.step("s", () => log.push("run"), { attempts: 1 }));
  serve();
  await assert.rejects((await task.enqueue()).result(), { status: "dead", message: /takes no options/ });
  assert.deepEqual(log, []);
});

test("enqueueMany and publishMany read an async iterable, and refuse what is no list", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const task = queue.task("double", (_job, n) => 2 * n);
  const publishMany = (list) => node.client.publishMany("lists", list);
  await node.client.createTopic("lists");
  serve();
  const handles = await task.enqueueMany(Readable.from([[1], [2]]));
  assert.deepEqual(await Promise.all(handles.map((handle) => handle.result())), [2, 4]);
  assert.equal((await publishMany(Readable.from([{ payload: "a" }]))).length, 1);

  async function* broken() {
    yield { payload: "b" };
    throw new Error("cursor closed");
  }
  await assert.rejects(publishMany(broken()), /cursor closed/);
  for (const list of [Promise.resolve([[1]]), { payload: 1 }, 3, undefined]) {
    await assert.rejects(task.enqueueMany(list), { reason, message: /needs a list/ });
    await assert.rejects(publishMany(list), { reason, message: /needs a list/ });
  }
  assert.deepEqual(await collect(node.client.listEvents("lists", { state: "all" }), (event) => event.text()), ["a"]);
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
