import assert from "node:assert/strict";
import { test } from "node:test";
import { Almanac, AlmanacError } from "@almanacdb/client";
import { clientThrough, deferred, proxy, rejection, sharedNode, until } from "./support.mjs";

const node = sharedNode();
const ref = { id: "j" };
const result = (topic) => node.client.result(topic, "g", ref);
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

test("concurrent steps are stored before a failure", async () => {
  const runs = [];
  await start("concurrent", async (job) => {
    const step = (name) => job.step(name, () => node.now().then(() => runs.push(`${name}${job.attempt}`)));
    await Promise.all([step("a"), job.attempt === 1 && Promise.reject(new Error("again"))]);
    await step("b");
  });
  await result("concurrent");
  assert.deepEqual(runs, ["a1", "b2"]);
});

test("a signal to a task reports its outcome", async () => {
  const send = (name, value) => node.client.sendSignal("signals", ref, name, value);
  await prepare("signals");
  assert.deepEqual([await send("before", 1), await send("before", 2)], ["sent", "duplicate"]);
  node.client.work("signals", "g", (job) => job.step("send", () => send("during")), { results: true });
  assert.equal(await result("signals"), "sent");
  await assert.rejects(send("after"), { reason: "invalid_argument", message: /has ended/ });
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
    [/used twice/, (job) => job.step("a", nothing).then(() => job.step("a", nothing))],
    [/1 to 256 bytes/, (job) => job.step("", nothing)],
    [/cannot be stored/, (job) => job.step("a", () => 1n)],
    [/the limit is 262144/, (job) => job.step("a", () => "x".repeat(300_000))],
    [/inside the step/, (job) => job.step("a", () => job.transaction("inner", nothing))],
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

test("a failure after caught misuse is retried", async () => {
  const queue = node.client.queue("caught-misuse", { backoff: 1 });
  const task = queue.task("t", async (job) => {
    await assert.rejects(repeatName(job), { reason: "invalid_argument" });
    if (job.attempt === 1) throw new Error("temporary");
    return job.attempt;
  });
  node.client.serve([queue], { onError() {} });
  assert.equal(await (await task.enqueue()).result(), 2);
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

test("a concurrent step does not hide the failure of another", async () => {
  await start("hidden", async (job) => {
    const calls = [job.step("slow", () => node.now()), job.step("ask", fail)];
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
      return Promise.allSettled([
        job.step("cancel", () => log.push("cancel")),
        job.transaction("refund", () => log.push("refund")),
      ]);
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
  await start("refused", async (job) => {
    for (const name of ["a", "b"]) await job.step(name, fail).catch(() => {});
  });
  await assert.rejects(result("refused"), { status: "dead", error: /smtp/ });
});

test("a transaction that signals a missing event fails its job", async () => {
  await start("missing", (job) => job.transaction("t", (tx) => tx.sendSignal("missing", { id: "no" }, "s")));
  await assert.rejects(result("missing"), { status: "dead" });
});

test("the error for a missing outcome names both causes", async () => {
  await start("causes", () => {}, { results: false });
  await assert.rejects(result("causes"), { message: /no results.*retention/, remedy: /results.*retention/ });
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

test("every call is reported after the job has succeeded", async () => {
  const errors = [];
  let job;
  const keep = (running) => {
    job = running;
  };
  await start("succeeded", keep, { onError: (error) => errors.push(error) });
  await awaitStatus("succeeded", "succeeded");
  await Promise.allSettled([job.step("a", fail), job.transaction("b", fail)]);
  await until(() => errors.length === 2);
  for (const error of errors) assert.match(error.remedy, /await every step/);
});
