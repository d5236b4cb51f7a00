import assert from "node:assert/strict";
import { createRequire } from "node:module";
import { test } from "node:test";
import { format } from "node:util";
import { GiveUp } from "@almanacdb/client";
import { aborted, sharedNode, until } from "./support.mjs";

const node = sharedNode();
const nothing = () => {};
const failing = (message) => () => Promise.reject(new Error(message));
let queues = 0;

/** Enqueues the job "j" of the task "order", and starts its worker. */
function start(handler, taskOptions, serveOptions = { onError: nothing }) {
  const queue = node.client.queue(`q${queues++}`, { partitions: 1, attempts: 3, backoff: 1 });
  const task = queue.task("order", handler, taskOptions);
  node.client.serve([queue], serveOptions);
  return task.using({ id: "j" }).enqueue();
}

const text = (bytes) => () => "x".repeat(bytes);
const fill = (job, steps, bytes) => Promise.all(Array.from({ length: steps }, (_, i) => job.step(`${i}`, text(bytes))));

for (const [limit, handler] of Object.entries({
  "the bytes of all steps": (job) => fill(job, 17, 250_000).catch(failing("replaced")),
  "the bytes in a transaction": (job) => fill(job, 16, 250_000).then(() => job.transaction("t", text(250_000))),
  "the number of names": (job) => fill(job, 1000, 1).then(() => job.step("last", nothing)),
  "the size of a value": (job) => job.step("a", text(300_000)).catch(failing("replaced")),
  "the size of the progress": (job) => job.progress("x".repeat(5000)),
  "the length of a name": (job) => job.step("n".repeat(2000), nothing),
})) {
  test(`exceeding the limit on ${limit} makes a dead letter at once`, async (t) => {
    const counted = t.mock.fn(handler);
    await assert.rejects((await start(counted)).result(), { status: "dead" });
    assert.equal(counted.mock.callCount(), 1);
  });
}

test("a step whose own call is too large is retried", async () => {
  const put = (job) => job.attempt > 1 || node.client.put("k".repeat(100_000), "");
  assert.equal(await (await start((job) => job.step("put", () => put(job)))).result(), true);
});

test("job.failures starts at 0 for each new step", async () => {
  const third = (job) => (job.failures < 2 ? assert.fail("again") : job.attempt);
  const handle = await start(async (job) => [
    await job.step("a", () => third(job)),
    await job.transaction("b", () => third(job)),
    job.failures,
  ]);
  assert.deepEqual(await handle.result(), [3, 5, 0]);
});

test("the first line of a stored error names the step", async () => {
  const wrap = (cause) => Promise.reject(new Error("wrapped", { cause }));
  for (const [error, handler] of [
    [/^Error: zip \(in step "label"\)\n +at /, (job) => job.step("label", failing("zip"))],
    [/^Error: zip \(in step "b"\)\n/, (job) => Promise.all([job.step("a", nothing), job.step("b", failing("zip"))])],
    [/^Error: wrapped \(in step "a"\)\n/, (job) => job.step("a", failing("zip")).catch(wrap)],
    [/^Error: ä+ \(in step "a"\)$/, (job) => job.step("a", failing("ä".repeat(2000)))],
    [/^Error: outside\n/, (job) => job.step("a", nothing).then(failing("outside"))],
  ]) {
    await assert.rejects((await start(handler, { attempts: 1 })).result(), { error });
  }
  const hung = await start((job) => job.step("slow", () => aborted(job.signal).then(nothing)), {
    attempts: 1,
    timeout: 50,
  });
  await assert.rejects(hung.result(), { error: /time limit of 50 ms \(in step "slow"\)$/, job: `${hung}` });
});

test("the default log names the task, the job and the step", async (t) => {
  const { mock } = t.mock.method(console, "error", nothing);
  const handle = await start((job) => job.step("100%d", failing("zip")), { attempts: 1 }, {});
  await assert.rejects(handle.result(), { status: "dead" });
  const log = mock.calls.map((call) => format(...call.arguments)).join();
  assert.match(log, /task "order", job "j" \(in step "100%d"\): Error: zip/);
});

test("GiveUp, Snooze and instanceof work across copies of the package", async (t) => {
  const require = createRequire(import.meta.url);
  for (const path of Object.keys(require.cache)) delete require.cache[path];
  const copy = require("@almanacdb/client");
  assert.notEqual(copy.GiveUp, GiveUp);
  class Declined extends copy.GiveUp {}
  assert.ok(!(new GiveUp() instanceof Declined));

  const decline = t.mock.fn(() => Promise.reject(new Declined()));
  await assert.rejects((await start(decline)).result(), (error) => error instanceof copy.JobError);
  assert.equal(decline.mock.callCount(), 1);
  const snoozed = await start((job) => job.step("a", () => Promise.reject(new copy.Snooze("1h"))));
  await until(async () => (await snoozed.state()).status === "snoozed");
});
