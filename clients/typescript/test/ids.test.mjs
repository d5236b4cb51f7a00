import assert from "node:assert/strict";
import { test } from "node:test";
import { sharedNode } from "./support.mjs";
import { fixture } from "./workflow-support.mjs";

const node = sharedNode();
const statusOf = async (handle) => (await handle.state()).status;

test("a bare ID finds its job under any key", async (t) => {
  const { client } = node;
  const { queue, serve } = fixture(t, client, { partitions: 8 });
  const echo = queue.task("echo", (_, n) => n);
  serve();
  for (let n = 0; n < 8; n++) {
    const [paid, due] = [{ id: `paid-${n}` }, { id: `due-${n}` }];
    const handle = await echo.using({ ...paid, key: `k${n}`, delay: "1d" }).enqueue(n);
    await client.transaction((tx) => tx.cancel(queue.name, paid, { ifUnfinished: true }));
    assert.equal(await statusOf(handle), "cancelled");

    await echo.using({ ...due, key: `k${n}`, delay: "1d" }).enqueue(n);
    assert.equal((await client.getJob(queue.name, "workers", due)).status, "pending");
    assert.equal(await client.sendSignal(queue.name, due, "s"), "sent");
    assert.equal(await client.reschedule(queue.name, due, { delay: 0 }), "moved");
    assert.equal(await client.result(queue.name, "workers", due), n);
  }
});

test("a handle or an empty key never searches, and several matches are refused", async (t) => {
  const { client } = node;
  const { queue } = fixture(t, client);
  const task = queue.task("report").using({ id: "report", delay: "1d" });
  const report = (key) => task.using({ key }).enqueue();
  const ann = await report("ann");
  const handle = client.taskHandle(`${queue.name}/report`);
  assert.equal(await statusOf(handle), "unknown");
  assert.equal(await handle.cancel(), "not_found");
  await client.transaction((tx) => handle.cancel({ tx }));
  assert.equal(await client.cancel(queue.name, handle), "not_found");
  assert.equal(await client.cancel(queue.name, { id: "report", key: "" }), "not_found");

  assert.equal((await report("bob")).duplicate, false);
  const refusal = { reason: "invalid_argument", message: /names several jobs/ };
  await assert.rejects(client.cancel(queue.name, { id: "report" }), refusal);
  await assert.rejects(client.result(queue.name, "workers", { id: "report" }), refusal);
  assert.equal(await statusOf(ann), "pending");
});

test("a JSON request searches unless it declines", async (t) => {
  const { queue } = fixture(t, node.client);
  const post = (method, request) =>
    fetch(`http://${node.endpoint}/almanac.v1.${method}`, {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify(request),
    }).then((response) => response.json());
  const task = queue.task("t").using({ key: "ann", delay: "1d" });
  const [a, b] = [await task.using({ id: "a" }).enqueue(), await task.using({ id: "b" }).enqueue()];
  await post("Events/Cancel", { topic: queue.name, events: [{ messageId: "a", search: false }] });
  assert.equal(await statusOf(a), "pending");
  await post("Events/Cancel", { topic: queue.name, events: [{ messageId: "a" }] });
  await post("Transactions/Commit", { items: [{ cancel: { topic: queue.name, events: [{ messageId: "b" }] } }] });
  assert.deepEqual([await statusOf(a), await statusOf(b)], ["cancelled", "cancelled"]);
});

test("the ID of another task is refused", async (t) => {
  const { queue } = fixture(t, node.client);
  await queue.task("invoice").using({ id: "order" }).enqueue();
  const receipt = queue.task("receipt").using({ id: "order" });
  await assert.rejects(receipt.enqueue(), { reason: "invalid_argument", message: /another task/ });
  await assert.rejects(
    node.client.transaction((tx) => receipt.using({ tx }).enqueue()),
    /another task/,
  );
});

test("a repeated step revives no cancelled job, but can cancel and enqueue", async (t) => {
  const { client } = node;
  const { queue, serve } = fixture(t, client);
  const task = queue.task("renew").using({ delay: "1d" });
  const renew = (id) => task.using({ id }).enqueue();
  const handleOf = (id) => client.taskHandle(`${queue.name}/${id}`);
  const parent = queue.task("parent", async (job) => {
    try {
      await job.step("enqueue", async () => {
        await renew("cancelled");
        await task.using({ id: "replacing", replace: true }).enqueue();
        await task.using({ id: "unique", unique: "unfinished" }).enqueue();
        await handleOf("alone").cancel();
        await client.transaction((tx) => tx.cancel(queue.name, { id: "in-tx" }, { ifUnfinished: true }));
        await Promise.all([renew("alone"), renew("in-tx")]);
        if (job.attempt === 1) throw new Error("broken");
      });
    } catch (error) {
      for (const id of ["cancelled", "replacing", "unique"]) await handleOf(id).cancel();
      throw error;
    }
  });
  serve();
  await (await parent.enqueue()).result();
  const ids = ["cancelled", "replacing", "unique", "alone", "in-tx"];
  const statuses = await Promise.all(ids.map(handleOf).map(statusOf));
  assert.deepEqual(statuses, ["cancelled", "cancelled", "cancelled", "pending", "pending"]);
  assert.equal((await renew("cancelled")).duplicate, false);
});
