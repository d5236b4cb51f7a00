import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { UnknownOutcomeError } from "@almanacdb/client";
import { Keyspaces } from "@almanacdb/client/api/keyspaces";
import { KV, ScanRequestSchema } from "@almanacdb/client/api/kv";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, collect, sharedNode } from "./support.mjs";

const node = sharedNode();
const framesType = "application/x-protobuf-frames";

/** Forwards a call, and lets a function change the body of the response. */
async function changeBody(forward, change) {
  const response = await forward();
  const headers = { "content-type": response.headers.get("content-type") };
  return new Response(change(Buffer.from(await response.bytes())), { headers });
}

/** Makes a node respond as one of 0.5.0 does. */
function hideFrames(headers) {
  headers.accept = headers.accept.replace(`${framesType}, `, "");
}

test("a stream that is cut at any byte fails", async (t) => {
  await node.client.put("cut", "x");
  let whole, size;
  const client = await clientThrough(t, node, ({ method, forward }) => {
    if (method !== "Scan") return forward();
    return changeBody(forward, (body) => {
      whole ??= body;
      return whole.subarray(0, size);
    });
  });
  const scan = () => collect(client.stream(KV.method.scan, { start: Buffer.from("cut"), end: Buffer.from("cut\0") }));
  assert.equal((await scan()).flatMap(({ kvs }) => kvs).length, 1);
  assert.equal(whole.subarray(-18).toString("latin1"), '\x80\0\0\x0e{"@end":true}\n');
  for (size = 0; size < whole.length; size++) await assert.rejects(scan(), UnknownOutcomeError);
});

test("frames and lines may arrive byte by byte", async (t) => {
  await node.client.put("trickle/é", "x");
  async function* trickle(body) {
    for (const byte of body) yield await setImmediate(Uint8Array.of(byte));
  }
  for (const isOld of [false, true]) {
    const client = await clientThrough(t, node, ({ method, headers, forward }) => {
      if (method !== "Scan") return forward();
      if (isOld) hideFrames(headers);
      return changeBody(forward, trickle);
    });
    assert.deepEqual(await collect(client.scan({ prefix: "trickle/" }), ({ key }) => key), ["trickle/é"]);
  }
});

test("the error of an open stream keeps its reason", async () => {
  await node.client.call(Keyspaces.method.create, { name: "brief" });
  const fromRevision = await node.client.put("k", "x", { keyspace: "brief" });
  const changes = node.client.watch({ key: "k" }, { keyspace: "brief", fromRevision });
  await changes.next();
  await node.client.call(Keyspaces.method.delete, { name: "brief" });
  await assert.rejects(collect(changes), { reason: "not_found" });
});

test("a scan resumes between old and new nodes", async (t) => {
  const keys = [..."abcdefgh"].map((letter) => `mixed/${letter}`);
  for (const key of keys) await node.client.put(key, new Uint8Array(500_000));
  const nodes = [{ isOld: true, size: 2_500_000 }, { isOld: false, size: 1_700_000 }, { isOld: true }];
  const starts = new Set();
  const client = await clientThrough(t, node, ({ method, headers, body, forward }) => {
    if (method !== "Scan") return forward();
    starts.add(`${fromBinary(ScanRequestSchema, body).start}`);
    const { isOld, size } = nodes.shift();
    if (isOld) hideFrames(headers);
    return changeBody(forward, (response) => response.subarray(0, size));
  });
  assert.deepEqual(await collect(client.scan({ prefix: "mixed/" }), ({ key }) => key), keys);
  assert.equal(starts.size, 3);
});

test("a streamed value does not keep its neighbours in memory", async () => {
  const { client } = node;
  const fromRevision = (await client.revision()) + 1n;
  await client.put("own/a", "value");
  await client.createTopic("own");
  await client.publish("own", "value", { delay: "1h" });
  const watch = client.watch({ prefix: "own/" }, { fromRevision });
  const { value: change } = await watch.next();
  await watch.return();
  const [entry] = await collect(client.scan({ prefix: "own/" }));
  const [event] = await collect(client.listEvents("own"));
  for (const bytes of [change.keyBytes, change.value, entry.keyBytes, entry.value, event.payload]) {
    assert.equal(bytes.buffer.byteLength, 5);
  }
});
