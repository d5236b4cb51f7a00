import assert from "node:assert/strict";
import { test } from "node:test";
import { StreamRequestSchema } from "@almanacdb/client/api/kv";
import { Transactions } from "@almanacdb/client/api/transactions";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, deferred, sharedNode } from "./support.mjs";

const node = sharedNode();
const numbers = Array.from({ length: 20 }, (_, n) => n);

test("concurrent calls share a request, but keep their own outcomes", async (t) => {
  const methods = [];
  const client = await clientThrough(t, node, ({ method, forward }) => methods.push(method) && forward());
  await client.createTopic("t");
  const large = "x".repeat(300_000); // Its reply would delay the others.
  await client.put("large", large);
  await client.put("taken", "");
  assert.equal(methods.splice(0).at(-1), "Put");
  const [get, put, absent, missing, refused] = await Promise.allSettled([
    client.get("large"),
    client.put("new", ""),
    client.put("taken", "", { ifAbsent: true }),
    client.get("k", { keyspace: "missing" }),
    client.transaction((tx) => tx.cancel("t", { id: "none" })),
  ]);
  assert.deepEqual(methods, ["Stream", "Get"]);
  assert.equal(get.value.text(), large);
  assert.equal(put.value, (await client.get("new")).revision);
  assert.deepEqual([absent.reason.reason, missing.reason.reason], ["compare_failed", "not_found"]);
  assert.deepEqual(refused.reason.refused, { index: 0, answer: "not_found", reason: "" });
});

test("a call that waits for a reservation does not delay its batch", async () => {
  const { client } = node;
  await client.call(Transactions.method.turn, { spans: [{ key: Buffer.from("reserved") }] });
  const waiting = client.put("reserved", "");
  await client.put("free", "");
  assert.equal(await client.get("reserved"), undefined);
  await waiting;
});

test("the writes of a truncated batch take effect once", async (t) => {
  const batches = [];
  const client = await clientThrough(t, node, async ({ method, body, forward }) => {
    const response = await forward();
    if (method !== "Stream" || batches.push(fromBinary(StreamRequestSchema, body)) > 1) return response;
    const part = (await response.arrayBuffer()).slice(0, -3);
    return new Response(part, { headers: { "content-type": response.headers.get("content-type") } });
  });
  const revisions = await Promise.all(numbers.map((n) => client.put(`once/${n}`, "")));
  assert.equal(batches[0].calls.length, numbers.length);
  for (const n of numbers) {
    const { version, revision } = await client.get(`once/${n}`);
    assert.deepEqual([version, revision], [1, revisions[n]]);
  }
});

test("a call leaves its batch when it is aborted, or a proxy rejects the batch", async (t) => {
  const [sent, resume, abort] = [deferred(), deferred(), new AbortController()];
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    if (method !== "Stream") return forward();
    sent.resolve();
    await resume.promise;
    return new Response("", { status: 413 });
  });
  const [aborted, other] = [client.put("a", "", { signal: abort.signal }), client.put("b", "")];
  await sent.promise;
  abort.abort();
  await assert.rejects(aborted, { reason: "unknown_outcome" });
  resume.resolve();
  assert.equal(await other, (await client.get("b")).revision);
});
