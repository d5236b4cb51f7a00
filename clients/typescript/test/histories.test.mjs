import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { describe, test } from "node:test";
import { GiveUp } from "@almanacdb/client";
import { RecordsWriteRequestSchema } from "@almanacdb/client/api/records";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, sharedNode, until } from "./support.mjs";
import { awaitStatus, fixture, raise } from "./workflow-support.mjs";

const node = sharedNode();
const range = (length) => [...Array(length).keys()];

/** Lets a test store an entry in the record of the running job, as another worker would. */
function rival() {
  let current;
  return {
    middleware: [
      ({ job }, next) => {
        current = job;
        return next();
      },
    ],
    store: (name, entry) => current.step(name, () => entry),
  };
}

describe("a history", { concurrency: true }, () => {
  test("takes one write for each step, besides its start and the result", async (t) => {
    const writes = [];
    const client = await clientThrough(t, node, ({ method, body, forward }) => {
      if (method === "Write")
        writes.push(...fromBinary(RecordsWriteRequestSchema, body).writes.map(({ name }) => name));
      return forward();
    });
    const { start, logStep } = fixture(t, client);
    await (await start((flow) => logStep(flow, "a").then(() => logStep(flow, "b")))).result();
    await client.close();
    assert.deepEqual(writes, ["#0", "#1", "#2", ""]);
  });

  test("continues after lost responses without a replay", async (t) => {
    let requests = 0;
    const client = await clientThrough(t, node, async ({ method, forward }) => {
      const response = await forward();
      return ["Write", "Commit"].includes(method) && requests++ % 2 === 0 ? undefined : response;
    });
    const { start, log, logStep } = fixture(t, client);
    const handle = await start(async (flow) => {
      log.push("run");
      await logStep(flow, "a");
      await flow.transaction("add", async (tx) => tx.put("sum", ((await tx.get("sum"))?.json() ?? 0) + 1));
    });
    await handle.result();
    await client.close();
    assert.deepEqual([log, (await node.client.get("sum")).json()], [["run", "a"], 1]);
  });

  for (const kind of ["step", "transaction"]) {
    test(`keeps the outcome of a ${kind} that another writer has stored first`, async (t) => {
      const { queue, serve } = fixture(t, node.client);
      const { middleware, store } = rival();
      const entry = { version: 1, outcomes: [{ call: `${kind} a`, value: "theirs", end: 1 }] };
      const workflow = queue.workflow("w", (flow) => flow[kind]("a", () => store("#1", entry).then(() => "ours")));
      serve({ middleware });
      assert.equal(await (await workflow.enqueue()).result(), "theirs");
    });
  }

  for (const awaited of [true, false]) {
    test(`of 0.5.0 with a plain step after its cancel ${awaited ? "runs it" : "dies if it is abandoned"}`, async (t) => {
      const { queue, serve, log, logStep } = fixture(t, node.client);
      const entries = [
        { version: 1, began: [{ call: "receive never 0", at: 1, names: ["never"] }] },
        { version: 1, outcomes: [{ cancel: true, end: 2 }] },
        { version: 1, began: [{ call: "step refund", at: 3 }] },
      ];
      const storeEntries = async ({ job }, next) => {
        for (const [i, entry] of entries.entries()) await job.step(`#${i}`, () => entry);
        await node.client.cancel(queue.name, job);
        return next();
      };
      const workflow = queue.workflow("w", async (flow) => {
        const cancel = await flow.receive("never").catch((error) => error);
        const refund = logStep(flow, "refund");
        if (awaited) await refund;
        throw cancel;
      });
      serve({ middleware: [storeEntries] });
      const dead = { status: "dead", message: /skipped the rest of the branch at "step refund"/ };
      await assert.rejects((await workflow.enqueue()).result(), awaited ? { status: "cancelled" } : dead);
      assert.deepEqual(log, awaited ? ["refund"] : []);
    });
  }

  test("with version 3 is continued", async (t) => {
    const { queue, serve } = fixture(t, node.client);
    const outcomes = [{ call: "step a", value: "theirs", end: 2 }];
    const entry = { version: 3, began: [{ call: "step a", at: 1 }], outcomes };
    const workflow = queue.workflow("w", (flow) => flow.step("a", () => "ours"));
    serve({ middleware: [({ job }, next) => job.step("#0", () => entry).then(next)] });
    assert.equal(await (await workflow.enqueue()).result(), "theirs");
  });

  test("of 0.5.0 may publish outside a step", async (t) => {
    const { queue, serve } = fixture(t, node.client);
    await node.client.createTopic("audit");
    const workflow = queue.workflow("w", async (flow) => {
      await flow.step("a", () => {});
      return (await node.client.publish("audit", "")).outcome;
    });
    const entry = { version: 1, began: [{ call: "step a", at: 1 }] };
    serve({ middleware: [({ job }, next) => job.step("#0", () => entry).then(next)] });
    assert.equal(await (await workflow.enqueue()).result(), "published");
  });

  test("with another version is snoozed", async (t) => {
    const { queue, serve, errors } = fixture(t, node.client);
    const workflow = queue.workflow("w", () => {});
    serve({ middleware: [({ job }, next) => job.step("#0", () => ({ version: 2 })).then(next)] });
    await awaitStatus(await workflow.enqueue(), "snoozed");
    assert.match(errors[0].message, /has version 2/);
  });

  test("shares entries among parallel steps, and splits those that are too large", async (t) => {
    const { start, history } = fixture(t, node.client);
    const handle = await start(async (flow) => {
      const values = await Promise.all(range(1200).map((i) => flow.step(`${i}`.padEnd(256), () => i)));
      await flow.receive("replay");
      return values;
    });
    await awaitStatus(handle, "snoozed");
    await handle.sendSignal("replay");
    assert.deepEqual(await handle.result(), range(1200));
    assert.equal((await history(handle)).length, 6);
  });

  test("is replayed after 900 steps, and starts no step once it is full", async (t) => {
    const { start, log, logStep } = fixture(t, node.client);
    const handle = await start(async (flow) => {
      for (let i = 0; ; i++) await (i === 900 ? flow.receive("replay") : logStep(flow, `${i}`));
    });
    await until(() => log.length === 900);
    await awaitStatus(handle, "snoozed");
    await handle.sendSignal("replay");
    await assert.rejects(handle.result(), { status: "dead", message: /history is full/ });
    assert.equal(log.length, 996); // The start and the wait take three entries.
  });

  test("makes its job dead at 4 MiB", async (t) => {
    const { start, log } = fixture(t, node.client);
    const handle = await start(async (flow) => {
      for (let i = 0; ; i++) await flow.step(`${i}`, () => `${log.push(i)}`.padEnd(250_000));
    });
    await assert.rejects(handle.result(), { status: "dead" });
    assert.deepEqual(log, range(17));
  });

  test("collects large and failed children in the order of the current list", async (t) => {
    const { queue, start } = fixture(t, node.client);
    const child = queue.task("child", (_job, size) => "x".repeat(size) || raise(new GiveUp("empty")));
    const calls = [[200_000], [0], [256 * 1024 - 2], [100_000]];
    const handle = await start(async (flow) => {
      assert.deepEqual(await flow.runAll("none", child, []), []);
      const outcomes = await flow.runAll("all", child.using({ key: "k" }), calls);
      await flow.receive("go");
      return outcomes.map(({ value, reason }) => value?.length ?? reason.status ?? reason.reason);
    });
    await awaitStatus(handle, "snoozed");
    calls.reverse();
    await handle.sendSignal("go");
    assert.deepEqual(await handle.result(), [100_000, "too_large", "dead", 200_000]);
  });

  test("rejects another list of children", async (t) => {
    const { queue, start, log } = fixture(t, node.client);
    const child = queue.task("child");
    const handle = await start((flow) => flow.runAll("all", child, [[log.push("run")]]), { attempts: 1 });
    await assert.rejects(handle.result(), /"children all" lists other children/);
  });
});

/** Returns the IDs of the jobs that have a seed. No response shows seeds, but a filter can match them. */
async function idsWithSeed(queue, seed) {
  const ids = [];
  const filter = { state: "all", headers: { "almanac-seed": seed } };
  for await (const { id } of node.client.listEvents(queue.name, filter)) ids.push(id);
  return ids;
}

test("children name their parent and have seeds", async (t) => {
  const { queue, serve } = fixture(t, node.client);
  const child = queue.task("child", (job) => job.id);
  const parent = queue.workflow("parent", async (flow) => [
    await flow.step("key", (stepKey) => stepKey.split("-")[0]),
    await flow.runAll("all", child, [[], []]),
  ]);
  serve();
  const [jobKey, [, second]] = await (await parent.using({ id: "a/b", key: "k" }).enqueue()).result();
  const event = await node.client.getEvent(queue.name, { id: second.value });
  assert.equal(event.header("almanac-parent"), `${queue.name}/a%2Fb/k`);
  const callKey = `${jobKey}-${createHash("sha256").update("children all").digest("hex").slice(0, 16)}`;
  const hash = createHash("sha256").update('5:child0:11:{"args":[]}').digest("base64").slice(0, 8);
  assert.deepEqual(await idsWithSeed(queue, `${callKey}/${hash}/1`), [second.value]);
});

test("a step seeds only the jobs that it enqueues under an explicit ID", async (t) => {
  const { queue, start, log } = fixture(t, node.client);
  const mail = queue.task("mail", () => {});
  const statements = [];
  const database = { query: async (...statement) => statements.push(statement) };
  const crowded = Object.fromEntries(range(1023).map((i) => [`h${i}`, ""]));
  const handle = await start(async (flow) => {
    await flow.transaction("t", (tx) => mail.using({ tx, id: "in-tx" }).enqueue());
    return flow.step("s", async (key) => {
      log.push(key);
      await mail.using({ id: "keyed", key: "k" }).enqueue();
      await mail.using({ id: "replacing", replace: true }).enqueue();
      await mail.using({ id: "own", headers: { "almanac-seed": "mine" } }).enqueue();
      await mail.using({ id: "crowded", headers: crowded }).enqueue();
      await mail.using({ id: "outbox", database }).enqueue();
      return (await mail.enqueue()).id;
    });
  });
  const generated = await handle.result();
  await mail.using({ id: "outside" }).enqueue();

  const [stepKey] = log;
  const transactionKey =
    stepKey.slice(0, -16) + createHash("sha256").update("transaction t").digest("hex").slice(0, 16);
  assert.deepEqual(await idsWithSeed(queue, `${stepKey}/k/keyed`), ["keyed"]);
  assert.deepEqual(await idsWithSeed(queue, `${transactionKey}//in-tx`), ["in-tx"]);
  assert.deepEqual(await idsWithSeed(queue, "mine"), ["own"]);
  assert.ok(JSON.stringify(statements).includes(`${stepKey}//outbox`));
  for (const id of [generated, "replacing", "crowded", "outside"]) {
    assert.deepEqual(await idsWithSeed(queue, `${stepKey}//${id}`), [], id);
  }
});
