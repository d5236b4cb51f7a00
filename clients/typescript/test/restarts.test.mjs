import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { RecordAction, RecordsWriteRequestSchema, RecordsWriteResponseSchema } from "@almanacdb/client/api/records";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, respond, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise, retryDeadJob } from "./workflow-support.mjs";

const node = sharedNode();
const nothing = () => {};

/** Returns the argument of its second run. */
const restartOnce = (flow, state) => state ?? flow.step("a", nothing).then(() => flow.restart("second"));

function isRestart({ method, body }) {
  if (method !== "Write") return false;
  return fromBinary(RecordsWriteRequestSchema, body).writes[0].action === RecordAction.RESTART;
}

describe("a restart", { concurrency: true }, () => {
  test("keeps the unread signals in order, and gives each run its own keys", async (t) => {
    const { queue, serve, log, errors, history } = fixture(t, node.client);
    const chat = queue.workflow("chat", async (flow, seen) => {
      const { value } = await flow.receive("message");
      await flow.step("answer", (key) => log.push(key));
      return value === "bye" ? seen : flow.restart([...seen, value]);
    });
    const handle = await chat.enqueue([]);
    for (const value of [1, 2, 3]) await handle.sendSignal("message", value);
    serve();
    await until(async () => (await history(handle))[0]?.restart?.run === 3);
    assert.deepEqual((await history(handle))[0], { version: 2, restart: { run: 3, args: { args: [[1, 2, 3]] } } });
    await handle.sendSignal("message", "bye");
    assert.deepEqual(await handle.result(), [1, 2, 3]);
    const keyOfRun = (run) => log[0].replace(/-[\da-f]{16}$/, `-${run}$&`);
    assert.deepEqual(log.slice(1), [1, 2, 3].map(keyOfRun));
    assert.deepEqual(errors, []);
  });

  test("keeps a signal that is received after its call", async (t) => {
    const { queue, serve } = fixture(t, node.client);
    const workflow = queue.workflow("w", async (flow, restarted) => {
      const { value } = await flow.receive("message");
      if (restarted) return value;
      try {
        return flow.restart(true);
      } finally {
        await flow.receive("message");
      }
    });
    const handle = await workflow.enqueue();
    for (const value of [1, 2, 3]) await handle.sendSignal("message", value);
    serve();
    assert.equal(await handle.result(), 2);
  });

  test("passes a pending cancel to the next run", async (t) => {
    const { start, log } = fixture(t, node.client);
    const enqueued = start(async (flow, restarted) => {
      if (restarted) return flow.sleep("forever", "30d").finally(() => log.push("cancelled"));
      await flow.step("cancel", async () => (await enqueued).cancel());
      return flow.restart(true);
    });
    await assert.rejects((await enqueued).result(), { status: "cancelled" });
    assert.deepEqual(log, ["cancelled"]);
  });

  test("after Cancelled ends the job as cancelled", async (t) => {
    const body = (flow, restarted) => restarted ?? flow.receive("never").catch(() => flow.restart(true));
    const handle = await fixture(t, node.client).start(body);
    await awaitStatus(handle, "snoozed");
    await handle.cancel();
    await assert.rejects(handle.result(), { status: "cancelled" });
  });

  const afterStep = (next) => (flow) => flow.step("a", nothing).then(() => next(flow));
  const misuses = [
    [/must make a call before/, (flow) => flow.restart()],
    [/called twice/, afterStep((flow) => flow.restart() && flow.restart())],
    [/must return the value/, afterStep((flow) => void flow.restart())],
    [/inside the step "a"/, (flow) => flow.step("a", () => flow.restart())],
    [/passed to restart has \d+ bytes/, afterStep((flow) => flow.restart("x".repeat(300_000)))],
  ];
  for (const [message, body] of misuses) {
    test(`dies of misuse: ${message.source}`, async (t) => {
      await assert.rejects((await fixture(t, node.client).start(body)).result(), { status: "dead", message });
    });
  }

  test("is repeated at once if the history has changed", async (t) => {
    const { queue, serve, errors } = fixture(t, node.client, { ackDeadline: "10m" });
    const workflow = queue.workflow("w", restartOnce);
    const addStep = ({ job }, next) => next().finally(() => job.step("extra", nothing));
    serve({ middleware: [addStep] });
    const handle = await workflow.enqueue();
    await awaitStatus(handle, "succeeded");
    assert.deepEqual([await handle.result(), errors], ["second", []]);
  });

  test("happens once if its response is lost", async (t) => {
    let restarts = 0;
    const client = await clientThrough(t, node, async (request) => {
      const response = await request.forward();
      return isRestart(request) && restarts++ === 0 ? undefined : response;
    });
    const { start, errors, history } = fixture(t, client);
    const handle = await start(restartOnce);
    assert.equal(await handle.result(), "second");
    assert.equal((await history(handle))[0].restart.run, 1);
    await client.close();
    assert.deepEqual(errors, []);
  });

  for (const reason of ["invalid_argument", "too_large"]) {
    test(`that fails with ${reason} makes the job dead`, async (t) => {
      const results = [{ error: { message: "refused", detail: { reason } } }];
      const client = await clientThrough(t, node, (request) =>
        isRestart(request) ? respond(RecordsWriteResponseSchema, { results }) : request.forward(),
      );
      const handle = await fixture(t, client, { ackDeadline: "10m" }).start(restartOnce);
      await awaitStatus(handle, "dead");
      assert.match((await handle.state()).error, /refused/);
      await client.close();
    });
  }
});

test("invalid arguments make a new workflow dead, and are a mismatch in a started one", async (t) => {
  const { queue, serve, log } = fixture(t, node.client);
  let valid = false;
  const parse = (args) => (valid ? args : raise(log.push("refused")));
  const workflow = queue.workflow("w", (flow) => flow.receive("go"), { parse, attempts: 3 });
  serve();
  await assert.rejects((await workflow.enqueue()).result(), /cannot decode the arguments/);
  assert.equal(log.length, 1);

  valid = true;
  const handle = await workflow.enqueue();
  await awaitStatus(handle, "snoozed");
  valid = false;
  await handle.sendSignal("go");
  await awaitStatus(handle, "dead");
  assert.equal(log.length, 4);
  valid = true;
  await retryDeadJob(node.client, handle, /differs from its history: cannot decode the arguments/);
  await handle.result();
});
