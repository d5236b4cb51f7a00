import assert from "node:assert/strict";
import { test } from "node:test";
import { Almanac, AlmanacError, GiveUp, Suspension } from "@almanacdb/client";
import { Events } from "@almanacdb/client/api/events";
import { clientAtLevel, clientThrough, collect, deferred, proxy, rejection, sharedNode, until } from "./support.mjs";

const node = sharedNode();
const ref = { id: "j" };
const result = (topic) => node.client.result(topic, "g", ref);
const advance = (topic) => node.advanceJob(topic, "g", ref);
const awaitStatus = (topic, want) => until(async () => (await node.client.getJob(topic, "g", ref)).status === want);

async function prepare(topic) {
  await node.client.createTopic(topic, { partitions: 2 });
  await node.client.createGroup(topic, "g", { backoff: 1, maxAttempts: 2 });
  await node.client.publish(topic, "", ref);
}

/** Publishes one job, and starts its worker. */
async function start(topic, handler, { client = node.client, ...options } = {}) {
  await prepare(topic);
  return client.work(topic, "g", handler, { results: true, onError() {}, ...options });
}

test("a retry skips stored steps, and repeats a failed one with the same key", async () => {
  const dates = [];
  const keys = [];
  await start("retry", async (job) => {
    dates.push(await job.step("date", () => new Date(job.attempt)));
    return job.step("flaky", (key) => {
      keys.push(key);
      if (job.attempt === 1) throw new Error("again");
    });
  });
  assert.equal(await result("retry"), undefined);
  assert.deepEqual(dates, Array(2).fill("1970-01-01T00:00:00.001Z"));
  assert.match(keys.join(), /^(.+-[\da-f]{16}),\1$/);
});

test("a swallowed sleep neither runs further steps nor ends the job", async () => {
  const log = [];
  await start("swallow", async (job) => {
    await job.sleep("nap", "2m").catch((error) => log.push(error instanceof Suspension));
    await job.step("after", () => log.push("ran")).catch((error) => log.push(error instanceof Suspension));
    return job.attempt;
  });
  assert.equal((await advance("swallow")).status, "snoozed"); // The skipped step wakes it after a minute.
  assert.equal((await advance("swallow")).result, 3);
  assert.deepEqual(log, [true, true, true, true, "ran"]);
});

test("concurrent steps are stored before a suspension or a failure", async () => {
  const runs = [];
  await start("concurrent", async (job) => {
    const step = (name) => job.step(name, () => node.now().then(() => runs.push(`${name}${job.attempt}`)));
    const unawaited = job.sleep("long", "2d");
    await Promise.all([job.sleep("short", "1d"), step("a").then(() => step("b"))]);
    await unawaited;
    await Promise.all([step("c"), job.attempt === 3 && Promise.reject(new Error("again"))]);
  });
  assert.equal((await advance("concurrent")).status, "snoozed");
  await advance("concurrent");
  await result("concurrent");
  assert.deepEqual(runs, ["a1", "b1", "c3"]);
});

test("signals arrive before, during and after an attempt, and a wait times out", async () => {
  const send = (name, value) => node.client.sendSignal("signals", ref, name, value);
  await prepare("signals");
  assert.deepEqual([await send("before", 1), await send("before", 2)], ["sent", "duplicate"]);
  const handler = async (job) => {
    const before = await job.waitFor("before");
    await job.step("send", () => send("during"));
    const rest = [await job.waitFor("during"), await job.waitFor("after"), await job.waitFor("never", { timeout: 1 })];
    return [before, ...rest].map(String);
  };
  node.client.work("signals", "g", handler, { results: true });
  await awaitStatus("signals", "snoozed");
  await node.client.transaction((tx) => tx.sendSignal("signals", ref, "after", "x"));
  assert.deepEqual(await result("signals"), ["1", "null", "x", "undefined"]);
  assert.equal(await send("never"), "late");
  await assert.rejects(node.client.sendSignal("signals", { id: "other" }, "x"), { reason: "not_found" });
});

test("lost responses repeat neither a step nor a transaction, and fail no job", async (t) => {
  const seen = new Set();
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    const response = await forward();
    if (seen.has(method) || !["Load", "Write", "Commit", "Await"].includes(method)) return response;
    seen.add(method);
    return method === "Commit" ? rejection("disk_full") : undefined;
  });
  let runs = 0;
  const increment = async (tx) => {
    const count = ((await tx.get("count"))?.json() ?? 0) + 1;
    tx.put("count", count);
    return count;
  };
  const handler = async (job) => [
    await job.step("a", () => ++runs),
    await job.transaction("b", increment),
    job.attempt,
  ];
  await start("lossy", handler, { client });
  assert.deepEqual(await client.result("lossy", "g", ref), [1, 1, 1]);
  assert.equal((await client.get("count")).json(), 1);
  await client.close();
});

for (const call of ["step", "transaction"]) {
  test(`a ${call} of a cancelled job loses the job`, async () => {
    const failure = deferred();
    await start(call, (job) =>
      job[call]("a", () => node.client.cancel(call, ref)).then(failure.resolve, failure.resolve),
    );
    assert.equal((await failure.promise).reason, "job_lost");
    await assert.rejects(result(call), { name: "JobError", status: "cancelled" });
  });
}

test("mistakes in steps get clear errors", async () => {
  const nothing = () => {};
  const fill = (job) => Array.from({ length: 18 }, (_, i) => job.step(`large ${i}`, () => "x".repeat(250_000)));
  const mistakes = [
    [/not as a step/, (job) => (job.attempt === 1 ? job.sleep("a", 0).then(fail) : job.step("a", nothing))],
    [/used twice/, (job) => job.step("a", nothing).then(() => job.step("a", nothing))],
    [/1 to 256 bytes/, (job) => job.step("", nothing)],
    [/365 days/, (job) => job.sleep("a", "366d")],
    [/1000 children/, (job) => job.runAll("a", "t", "g", Array(1001).fill({ payload: 1 }))],
    [/ordering keys/, (job) => job.runAll("a", "t", "g", Array(1000).fill({ payload: 1, key: "k".repeat(200) }))],
    [/name of runAll/, (job) => job.runAll("k".repeat(250), "absent", "g", [{ payload: 1 }])],
    [/must be an object/, (job) => job.waitFor("a", "1d")],
    [/cannot be stored/, (job) => job.step("a", () => 1n)],
    [/the limit is 262144/, (job) => job.step("a", () => "x".repeat(300_000))],
    [/inside the step/, (job) => job.step("a", () => job.sleep("inner", "1d"))],
    [/needs a function/, (job) => job.step("a", Promise.resolve())],
    [/too_large/, (job) => Promise.all(fill(job)).catch(({ reason }) => Promise.reject(reason))],
  ];
  for (const [i, [error, handler]] of mistakes.entries()) {
    await start(`mistake${i}`, handler);
    await assert.rejects(result(`mistake${i}`), { status: "dead", error });
  }

  await prepare("tx");
  assert.throws(() => node.client.workInTransaction("tx", "g", nothing, { results: true }), /no results/);
  node.client.workInTransaction("tx", "g", (job) => job.step("a", nothing), { onError() {} });
  await assert.rejects(result("tx"), { status: "dead", error: /neither steps/ });
});

const repeatName = (job) => job.step("a", Date.now).then(() => job.step("a", Date.now));

const misuses = [
  [/used twice/, repeatName],
  [/wrapped/, (job) => repeatName(job).catch((cause) => Promise.reject(new Error("wrapped", { cause })))],
  [/inside the step/, (job) => job.step("a", () => job.step("b", Date.now))],
  [/needs a function/, (job) => job.transaction("a", 1)],
  [/generator/, (job) => job.step("a", function* () {})],
  [/soon/, (job) => job.sleep("a", "soon")],
  [/must be an object/, (job) => job.waitFor("a", "1d")],
  [/needs a payload/, (job) => job.runAll("a", "t", "g", [{}])],
  [/must have no id/, (job) => job.runAll("a", "t", "g", [{ payload: 1, id: "x" }])],
  [/array of arguments/, (job) => node.client.queue("children").task("t").runAll(job, "a", [1])],
  [/neither steps/, repeatName, "workInTransaction"],
];

for (const [i, [error, misuse, work = "work"]] of misuses.entries()) {
  test(`misuse that escapes makes the job dead at once: ${error.source}`, async (t) => {
    const handler = t.mock.fn(misuse);
    await prepare(`misuse${i}`);
    node.client[work](`misuse${i}`, "g", handler, { onError() {} });
    await assert.rejects(result(`misuse${i}`), { status: "dead", error });
    assert.equal(handler.mock.callCount(), 1);
  });
}

test("a failure after caught misuse, and a mismatch with a stored step, are retried", async () => {
  const queue = node.client.queue("caught-misuse", { backoff: 1 });
  const task = queue.task("t", async (job) => {
    if (job.attempt === 2) await job.sleep("a", 0);
    await assert.rejects(repeatName(job), { reason: "invalid_argument" });
    if (job.attempt === 1) throw new Error("temporary");
    return job.attempt;
  });
  node.client.serve([queue], { onError() {} });
  assert.equal(await (await task.enqueue()).result(), 3);
});

test("a workflow can compensate for a failed step that would be misuse in a task", async () => {
  const queue = node.client.queue("compensated", { backoff: 1 });
  const workflow = queue.workflow("w", (flow) =>
    flow.step("a", function* () {}, { attempts: 2 }).catch(() => "undone"),
  );
  node.client.serve([queue], { onError() {} });
  assert.equal(await (await workflow.enqueue()).result(), "undone");
});

test("progress is throttled, and its last value is stored", async (t) => {
  let writes = 0;
  const client = await clientThrough(t, node, ({ method, forward }) => {
    if (method === "Write") writes++;
    return forward();
  });
  const handler = (job) => {
    for (let done = 1; done <= 100; done++) job.progress({ done });
    return "not stored";
  };
  await start("progress", handler, { client, results: false });
  await assert.rejects(result("progress"), { status: "finished" });
  assert.deepEqual((await client.getJob("progress", "g", ref)).progress, { done: 100 });
  assert.equal(writes, 3);
  await client.close();
});

test("result ends without an outcome, at a timeout, at an abort and at a close", async (t) => {
  await start("plain", () => "not stored", { results: false });
  await assert.rejects(result("plain"), { reason: "job_failed", status: "finished" });
  await assert.rejects(node.client.result("plain", "g", { id: "other" }), { status: "unknown" });
  await prepare("idle");
  const client = await clientThrough(t, node, ({ forward }) => forward());
  const closed = assert.rejects(client.result("idle", "g", ref), { reason: "closed" });
  await assert.rejects(client.result("idle", "g", { partition: 99, handle: "1-1" }), { reason: "invalid_argument" });
  await assert.rejects(client.result("idle", "g", ref, { timeout: 20 }), { reason: "deadline_exceeded" });
  await assert.rejects(client.result("idle", "g", ref, { signal: AbortSignal.timeout(20) }), { reason: "cancelled" });
  await client.close();
  await closed;
});

test("many callers and jobs share their requests", async (t) => {
  let requests = 0;
  const client = await clientThrough(t, node, ({ forward }) => {
    requests++;
    return forward();
  });
  await prepare("many");
  const numbers = Array.from({ length: 1200 }, (_, i) => i);
  const events = await client.publishMany(
    "many",
    numbers.map((payload) => ({ payload })),
  );
  const results = [];
  for (const event of events) {
    results.push(client.result("many", "g", event));
    if (results.length < 20) await node.now(); // These start polls of their own, which are merged.
  }
  client.work("many", "g", (job) => job.step("a", () => Number(job.text())), { results: true, concurrency: 500 });
  assert.deepEqual(await Promise.all(results), numbers);
  assert.ok(requests < 600, `${requests} requests`);
  await client.close();
});

test("runAll publishes its children once, and keeps their outcomes", async () => {
  await node.client.createTopic("children");
  await node.client.createGroup("children", "g");
  const children = [200_000, -1, 100_000].map((payload) => ({ payload, key: `k${payload}` }));
  const collected = deferred();
  await start("parent", async (job) => {
    const outcomes = await job.runAll("all", "children", "g", children);
    collected.resolve();
    await job.waitFor("continue");
    return outcomes.map(({ value, reason }) => value?.length ?? reason.status);
  });
  await awaitStatus("parent", "snoozed");
  const child = (job) => (job.json() < 0 ? Promise.reject(new GiveUp("negative")) : "x".repeat(job.json()));
  const worker = node.client.work("children", "g", child, { results: true, onError() {} });
  await collected.promise;
  await worker.stop();
  assert.equal((await collect(node.client.listEvents("children", { state: "all" }))).length, 3);
  await node.client.call(Events.method.deleteTopic, { name: "children" });
  await node.client.sendSignal("parent", ref, "continue");
  assert.deepEqual(await result("parent"), [200_000, "dead", 100_000]);
});

test("result moves on from a node that hangs", async (t) => {
  await start("hang", () => "done");
  let hung;
  const intercept = ({ method, headers, forward }) => {
    if (method === "Await") hung ??= headers.host;
    return headers.host === hung ? new Promise(() => {}) : forward();
  };
  const client = new Almanac({ endpoints: [await proxy(t, node, intercept), await proxy(t, node, intercept)] });
  t.after(() => client.close());
  assert.equal(await client.result("hang", "g", ref, { timeout: "2m" }), "done");
});

const fail = () => Promise.reject(new Error("smtp"));

test("a concurrent wait does not hide the failure of a step", async () => {
  await start("hidden", async (job) => {
    const calls = [job.waitFor("ok"), job.step("ask", fail)];
    await Promise.all(calls).finally(() => Promise.allSettled(calls));
  });
  await assert.rejects(result("hidden"), { status: "dead", error: /smtp/ });
});

test("a failure refuses later calls, so that only one branch runs", async () => {
  const log = [];
  const errors = [];
  const handler = async (job) => {
    try {
      await job.step("charge", () => job.attempt === 1 && fail());
    } catch {
      return Promise.allSettled([job.step("cancel", () => log.push("cancel")), job.sleep("nap", "1d")]);
    }
    await job.step("ship", () => log.push("ship"));
  };
  await start("saga", handler, { onError: (error) => errors.push(error) });
  await result("saga");
  assert.deepEqual(log, ["ship"]);
  assert.match(errors[0].remedy, /inside the step/);
  assert.equal(errors.at(-1).message, "smtp");
});

test("a caught failure fails the attempt only if a call was refused", async () => {
  const errors = [];
  const onError = ({ message }) => errors.push(message);
  await start("last", (job) => job.step("a", fail).catch(() => "caught"), { onError });
  assert.equal(await result("last"), "caught");
  assert.deepEqual(errors, ["smtp"]);
  await start("blocked", (job) => Promise.allSettled([job.waitFor("ok"), job.step("a", fail)]));
  await assert.rejects(result("blocked"), { status: "dead", error: /smtp/ });
});

test("a suspended job sleeps whatever its handler throws", async () => {
  await start("wrapped", (job) => job.sleep("nap", "1d").catch(fail));
  await awaitStatus("wrapped", "snoozed");
});

test("waits end while a step runs, and the remaining ones suspend the job", async () => {
  await start(
    "beside",
    async (job) => {
      if (job.id !== ref.id) return;
      const long = [job.sleep("x", "1d"), job.sleep("y", "1d")];
      const short = [
        job.sleep("a", 100),
        job.waitFor("b", { timeout: 100 }),
        job.runAll("c", "beside", "g", [{ payload: 1 }]),
      ];
      const attempt = await job.step("use", () => Promise.all(short).then(() => job.attempt));
      await Promise.all(long);
      return attempt;
    },
    { concurrency: 2 },
  );
  await advance("beside");
  assert.equal(await result("beside"), 1);
});

test("each new step that a suspension skips is reported", async () => {
  const errors = [];
  const handler = async (job) => {
    if (job.attempt === 1) await job.step("stored", () => {}).then(fail);
    await job.waitFor("ok").catch(() => {});
    await Promise.all(["stored", "ask", "other"].map((name) => job.step(name, fail)));
  };
  await start("skipped", handler, { onError: (error) => errors.push(error) });
  await awaitStatus("skipped", "snoozed");
  assert.deepEqual(
    errors.map(({ reason }) => reason),
    [undefined, "step_skipped", "step_skipped"],
  );
  assert.match(errors[1].message, /"ask"/);
});

test("a transaction that signals a missing event fails its job", async () => {
  await start("missing", (job) => job.transaction("t", (tx) => tx.sendSignal("missing", { id: "no" }, "s")));
  await assert.rejects(result("missing"), { status: "dead" });
});

test("a result that is too large fails only its child", async () => {
  await start("limits", async (job) => {
    if (job.id !== ref.id) return "x".repeat(job.json());
    const outcomes = await job.runAll("k", "limits", "g", [{ payload: 262_130 }, { payload: 1 }]);
    return outcomes.map(({ value, reason }) => value ?? reason.reason);
  });
  assert.deepEqual(await result("limits"), ["too_large", "x"]);
});

test("the error for a missing outcome names both causes", async () => {
  await start("causes", () => {}, { results: false });
  await assert.rejects(result("causes"), { message: /no results.*expired/, remedy: /results.*retention/ });
});

test("below feature level 6, a worker with results takes no job, and a step fails", async (t) => {
  const client = await clientAtLevel(t, node, 5);
  const worker = await start("level", fail, { client });
  await assert.rejects(worker.done, /feature level 6/);
  await assert.rejects(client.serve([client.queue("level").task("a", fail).queue]).done, /feature level 6/);
  assert.equal((await node.client.getJob("level", "g", ref)).failures, 0);
  const plain = client.work("level", "g", (job) => job.step("a", fail), { onError() {} });
  await assert.rejects(result("level"), /feature level 6/);
  await plain.stop();
});

test("an error that a suspension overrides is reported", async () => {
  const errors = [];
  const error = new GiveUp("unrelated");
  const handler = (job) => job.waitFor("ok").catch(() => Promise.reject(error));
  await start("overridden", handler, { onError: (reported) => errors.push(reported) });
  await awaitStatus("overridden", "snoozed");
  assert.deepEqual(errors, [error]);
});

test("a transient error of a transaction's function fails the step", async () => {
  await start("own", (job) => job.transaction("t", () => Promise.reject(new AlmanacError("deadline_exceeded", "own"))));
  await assert.rejects(result("own"), { status: "dead" });
});

test("a full quota fails a transaction's step", async (t) => {
  const client = await clientThrough(t, node, ({ method, forward }) =>
    method === "Commit" ? rejection("quota_exceeded") : forward(),
  );
  await start("quota", (job) => job.transaction("t", () => {}), { client });
  await assert.rejects(result("quota"), { status: "dead" });
  await client.close(); // The worker may still need the proxy for its answer.
});

test("a handler that returns before its step fails, and the step is stored", async () => {
  let runs = 0;
  await start("unawaited", (job) => void job.step("a", () => ++runs));
  await assert.rejects(result("unawaited"), { status: "dead", error: /await every step/ });
  assert.equal(runs, 1);
});

for (const [status, handler, remedy] of [
  ["succeeded", () => {}, /await every step/],
  ["snoozed", (job) => job.waitFor("ok"), /concurrent branch/],
]) {
  test(`every call is reported after the job has ${status}`, async () => {
    const errors = [];
    let job;
    const keep = (running) => {
      job = running;
      return handler(job);
    };
    await start(status, keep, { onError: (error) => errors.push(error) });
    await awaitStatus(status, status);
    await Promise.allSettled([job.step("a", fail), job.sleep("b", 1), job.waitFor("c")]);
    await until(() => errors.length === 3);
    for (const error of errors) assert.match(error.remedy, remedy);
  });
}

test("runAll uses a corrected group name", async () => {
  await start("typo", (job) =>
    job.id === ref.id ? job.runAll("all", "typo", job.attempt === 1 ? "wrong" : "g", [{ payload: 1 }]) : 7,
  );
  assert.deepEqual(await result("typo"), [{ status: "fulfilled", value: 7 }]);
});

test("runAll stores no outcomes from the wrong topic", async () => {
  await prepare("original");
  await start("moved", (job) => job.runAll("all", job.attempt === 1 ? "original" : "moved", "g", [{ payload: 1 }]));
  await assert.rejects(result("moved"), { status: "dead", error: /published to topic "original"/ });
});
