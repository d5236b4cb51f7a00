import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { createRequire } from "node:module";
import { after, test } from "node:test";
import type { Almanac } from "@almanacdb/client";
import { Cluster } from "@almanacdb/client/api/cluster";
import { startDevNode } from "@almanacdb/client/testing";
import { disconnect, libraries, pool } from "./libraries.js";

const node = await startDevNode();
const queue = node.client.queue("orders");
queue.workflow("order", async (flow, item: string) => {
  const paid = await flow.receive("paid");
  const sent = await flow.receive("sent");
  return [item, paid.value, typeof sent.value];
});
await queue.sync();
node.client.serve([queue]);

const { nodes } = await node.client.call(Cluster.method.nodes, {});
const flags = ["--database", `host=${process.env.PGHOST}`, "--endpoints", nodes[0].address];
const relay = spawn(process.env.ALMANAC_BIN ?? "", ["outbox", "relay", ...flags], { stdio: "inherit" });

after(async () => {
  relay.kill("SIGKILL");
  await Promise.all([node.stop(), disconnect()]);
});

/**
 * Returns a client of a new copy of the package, which has not warned yet. The client is closed,
 * because the outbox must work without the cluster.
 */
async function newProducer(): Promise<Almanac> {
  const require = createRequire(import.meta.url);
  for (const path of Object.keys(require.cache)) {
    if (path.includes("@almanacdb")) delete require.cache[path];
  }
  const client = new (require("@almanacdb/client").Almanac)({ endpoints: [node.endpoint] });
  await client.close();
  return client;
}

for (const [name, library] of Object.entries(libraries)) {
  test(`${name}: jobs, signals and cancels commit and roll back, and the pool is refused`, async () => {
    const producer = await newProducer();
    const order = producer.queue("orders").workflow<[string]>("order").using({ key: "k" });
    const handle = (id: string, client = producer) => client.taskHandle(`orders/${name} ${id}/k`);
    const item = `it's "$1" ? :name \\ \0 ä`;
    await library.transaction(async (database) => {
      await order.using({ database, id: `${name} paid` }).enqueue(item);
      await order.using({ database, id: `${name} cancelled`, delay: "1h" }).enqueueMany([[item]]);
    });
    const undone = library.transaction(async (database) => {
      await order.using({ database, id: `${name} undone` }).enqueue(item);
      await handle("paid").sendSignal("paid", "undone", { database });
      await handle("paid").cancel({ database });
      throw new Error("roll back");
    });
    await assert.rejects(undone, { message: "roll back" });
    await library.transaction(async (database) => {
      await handle("cancelled").cancel({ database });
      await handle("paid").sendSignal("paid", { item }, { database });
      await handle("paid").sendSignal("sent", undefined, { database });
    });

    assert.deepEqual(await handle("paid", node.client).result(), [item, { item }, "undefined"]);
    await assert.rejects(handle("cancelled", node.client).result(), { status: "cancelled" });
    assert.equal((await handle("undone", node.client).state()).status, "unknown");
    assert.throws(() => order.using({ database: library.pool }), /database is a pool/);
  });
}

test("enqueueMany needs one statement", async (t) => {
  const database = await pool.connect();
  const statements = t.mock.method(database, "query").mock;
  const handles = await queue
    .task("double", (_job, n: number) => 2 * n)
    .using({ database })
    .enqueueMany([[1], [2]]);
  database.release();
  assert.equal(statements.callCount(), 1);
  assert.deepEqual(await Promise.all(handles.map((handle) => handle.result())), [2, 4]);
});

test("a signal asks for the new schema if its function is missing", async () => {
  await pool.query("DROP FUNCTION almanac.signal");
  const handle = node.client.taskHandle("orders/j");
  for (const { transaction } of Object.values(libraries)) {
    const sent = transaction((database) => handle.sendSignal("paid", 1, { database }));
    await assert.rejects(sent, { reason: "unimplemented", remedy: /almanac outbox schema/ });
  }
});
