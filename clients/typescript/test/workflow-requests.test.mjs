import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import {
  RecordAction,
  RecordOutcome,
  RecordsLoadRequestSchema,
  RecordsWriteRequestSchema,
  RecordsWriteResponseSchema,
} from "@almanacdb/client/api/records";
import { fromBinary, toBinary } from "@bufbuild/protobuf";
import { clientThrough, deferred, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture } from "./workflow-support.mjs";

const node = sharedNode();

/** Returns a fixture that logs the full loads and the writes. `onWrite` may replace a write's forwarding. */
async function observed(t, onWrite = (_, forward) => forward()) {
  const seen = { requests: [], summaries: 0 };
  const client = await clientThrough(t, node, ({ method, body, forward }) => {
    if (method === "Write") {
      const [{ action, name }] = fromBinary(RecordsWriteRequestSchema, body).writes;
      seen.requests.push(RecordAction[action] + name);
      return onWrite(seen.requests.at(-1), forward);
    }
    if (method !== "Load") return forward();
    if (fromBinary(RecordsLoadRequestSchema, body).summary) seen.summaries++;
    else seen.requests.push("LOAD");
    return forward();
  });
  return { ...fixture(t, client), seen };
}

/** Below feature level 10, no write is up to date. */
async function oldCluster(_, forward) {
  const reply = await forward();
  const response = fromBinary(RecordsWriteResponseSchema, new Uint8Array(await reply.arrayBuffer()));
  const [result] = response.results;
  if (result.outcome === RecordOutcome.UP_TO_DATE) result.outcome = RecordOutcome.DONE;
  return new Response(toBinary(RecordsWriteResponseSchema, response), reply);
}

async function stepAndReceive(flow) {
  await flow.step("a", () => {});
  await flow.receive("go");
}

describe("a workflow's requests", () => {
  test("include no read for a step", async (t) => {
    const steps = 40;
    const { start, seen, logStep } = await observed(t);
    const handle = await start(async (flow) => {
      for (let i = 0; i < steps; i++) await logStep(flow, `${i}`);
    });
    await handle.result();
    assert.equal(seen.requests.length, steps + 3); // The others are the load, the first entry and the finish.
    assert.ok(seen.summaries <= steps / 2, `${seen.summaries} summaries`); // A stalled worker reads again.
  });

  for (const [cluster, onWrite, end] of [
    ["a current cluster", undefined, "SUSPEND#2"],
    ["an old cluster", oldCluster, "STEP#2 SUSPEND"],
  ]) {
    test(`store a wait and suspend the job in ${cluster}`, async (t) => {
      const { start, seen, history } = await observed(t, onWrite);
      const handle = await start(stepAndReceive);
      await awaitStatus(handle, "snoozed");
      assert.equal(seen.requests.join(" "), `LOAD STEP#0 STEP#1 ${end}`);
      const [, , { strict, began }] = await history(handle);
      assert.deepEqual([strict, began[0].call], [true, "receive go 0"]);
    });

    for (const place of ["in a step", "between steps"]) {
      test(`notice a cancel ${place} in ${cluster}`, async (t) => {
        const { start, log, logStep } = await observed(t, onWrite);
        const cancel = async () => void (await (await started).cancel());
        const started = start(async (flow) => {
          await flow.step("a", place === "in a step" ? cancel : () => {});
          if (place === "between steps") await cancel();
          await logStep(flow, "b");
        });
        await assert.rejects((await started).result(), { status: "cancelled" });
        assert.deepEqual(log, []);
      });
    }
  }

  test("notice a cancel while the function blocks", async (t) => {
    const { queue, serve, log, logStep } = fixture(t, node.client);
    const body = JSON.stringify({ topic: queue.name, events: [{ message_id: "job" }] });
    const request = JSON.stringify({ method: "POST", headers: { "content-type": "application/json" }, body });
    const cancel = `await fetch("http://${node.endpoint}/almanac.v1.Events/Cancel", ${request})`;
    const workflow = queue.workflow("w", async (flow) => {
      await logStep(flow, "a");
      execFileSync(process.execPath, ["--input-type=module", "--eval", cancel]);
      await logStep(flow, "b");
    });
    serve();
    const handle = await workflow.using({ id: "job" }).enqueue();
    await assert.rejects(handle.result(), { status: "cancelled" });
    assert.deepEqual(log, ["a"]);
  });

  test("notice a cancel while a response is delayed", async (t) => {
    const { start, log, logStep } = await observed(t, async (write, forward) => {
      const reply = await forward();
      if (write !== "STEP#1") return reply;
      await (await started).cancel();
      await sleep(100);
      return reply;
    });
    const started = start(async (flow) => {
      await logStep(flow, "a");
      await logStep(flow, "b");
    });
    await assert.rejects((await started).result(), { status: "cancelled" });
    assert.deepEqual(log, ["a"]);
  });

  test("repeat a suspension whose response was lost", async (t) => {
    let suspensions = 0;
    const { start, history } = await observed(t, async (write, forward) => {
      const reply = await forward();
      return write === "SUSPEND#2" && ++suspensions === 1 ? undefined : reply;
    });
    const handle = await start(stepAndReceive);
    await until(() => suspensions === 2);
    assert.equal((await handle.state()).status, "snoozed");
    await handle.sendSignal("go");
    await handle.result();
    assert.equal((await history(handle)).length, 4);
  });

  test("store a late call only after the entry of the suspension", async (t) => {
    const suspending = deferred();
    const { start, seen, history, log, logStep } = await observed(t, (write, forward) => {
      if (write !== "SUSPEND#2" || seen.requests.includes("STEP#3")) return forward();
      suspending.resolve();
      return undefined;
    });
    const handle = await start(async (flow) => {
      await logStep(flow, "a");
      await Promise.race([flow.receive("go"), suspending.promise.then(() => logStep(flow, "late"))]);
    });
    await handle.result();
    const calls = (await history(handle)).map(({ began }) => began?.[0].call);
    assert.deepEqual(calls.slice(0, 4), ["step a", undefined, "receive go 0", "step late"]);
    assert.deepEqual(log, ["a", "late"]);
  });
});
