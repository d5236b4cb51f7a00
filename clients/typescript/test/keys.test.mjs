import assert from "node:assert/strict";
import { test } from "node:test";
import { Almanac } from "@almanacdb/client";
import { Keyspaces } from "@almanacdb/client/api/keyspaces";
import { TurnRequestSchema } from "@almanacdb/client/api/kv";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, collect, rejection, sharedNode } from "./support.mjs";

const node = sharedNode();

test("conditions decide whether a put or a delete happens", async () => {
  const { client } = node;
  const failed = { reason: "compare_failed" };
  const revision = await client.put("c", "one", { ifRevision: 0n });
  await assert.rejects(client.put("c", "two", { ifAbsent: true }), failed);
  await assert.rejects(client.put("c", "two", { ifRevision: 0n }), failed);
  await assert.rejects(client.delete("c", { ifRevision: revision - 1n }), failed);
  await assert.rejects(client.delete("c", { onlyIf: "c value = two" }), failed);
  await client.put("c", "two", { onlyIf: "c value = one" });
  assert.equal((await client.get("c", { revision })).text(), "one");
  assert.equal(await client.delete("c", { onlyIf: "c exists" }), true);
  assert.equal(await client.delete("c"), false);
  assert.equal(await client.get("c"), undefined);
});

test("bad arguments fail at once, and name their cause", async () => {
  const { client } = node;
  for (const [call, message] of [
    [() => client.put("\ud800", "x"), /a key must be a well-formed string/],
    [() => client.put(17, "x"), /a key must be/],
    [() => client.put("k", undefined), /undefined cannot be stored/],
    [() => client.put("k", Promise.resolve(1)), /it is a promise/],
    [() => client.put("k", "x", { onlyIf: "" }), /onlyIf must not be empty/],
    [() => client.scan("prefix"), /a span must be an object/],
    [() => client.scan({ prefix: undefined }), /a key must be/],
    [() => client.scan({ prefix: "a", start: "ab" }), /only one of/],
    [() => client.watch({ prefix: "a", end: "ab" }), /only one of/],
    [() => client.transaction((tx) => collect(tx.scan({ key: "a", prefix: "a" }))), /only one of/],
    [() => client.scan({ start: "a", end: "" }), /must not be empty/],
    [() => client.transaction((tx) => tx.put("k", "x", { ifAbsent: true })), /takes no condition/],
    [() => new Almanac({ endpoints: ["localhost", "db1"], token: "t" }), /http:\/\/db1:7402 in clear text/],
    [() => new Almanac({ endpoints: ["127.0.0.1.example:80"], user: "a", password: "" }), /example in clear text/],
    [() => client.publish("t", "x", { delay: "30" }), /'30' is not a duration/],
    [() => client.publish("t", "x", { timeout: -1 }), /-1 is not a duration/],
    [() => client.publish("t", "x", { at: new Date("soon") }), /not a valid Date/],
    [() => client.publish("t", "x", { at: new Date(), delay: 1 }), /must not both be set/],
    [() => client.publish("t", "x", { id: 17 }), /id must be/],
    [() => client.reschedule("t", { id: "a" }, {}), /needs the option delay or at/],
    [() => client.work("t", () => {}), /needs a topic, a group and a handler/],
    [() => client.work("t", "g", () => {}, { concurrency: 0 }), /positive integer/],
    [() => new Almanac("localhost:7402"), /must be an array/],
    [() => new Almanac({ endpoints: ["redis://host"] }), /is invalid/],
    [() => new Almanac({ endpoints: ["http://host"], tls: {} }), /does not use https/],
    [() => new Almanac({ user: "ann" }), /set together/],
  ]) {
    await assert.rejects(async () => call(), { reason: "invalid_argument", message });
  }
});

test("credentials need TLS, this machine or the option insecure", async () => {
  await new Almanac({ endpoints: ["https://db1", "localhost", "127.0.0.2", "[::1]"], token: "t" }).close();
  await new Almanac({ endpoints: ["db1"], token: "t", insecure: true }).close();
});

test("a scan selects its span, in either order", async () => {
  const { client } = node;
  for (const key of [[1, 255], [1, 255, 0], [2], [255, 255]]) await client.put(Uint8Array.from(key), "x");
  const keys = (span, options) => collect(client.scan(span, options), (entry) => entry.keyBytes.join());
  assert.deepEqual(await keys({ prefix: Buffer.of(1, 255) }), ["1,255", "1,255,0"]);
  assert.deepEqual(await keys({ prefix: Buffer.of(255) }), ["255,255"]);
  assert.deepEqual(await keys({ key: Buffer.of(1, 255) }), ["1,255"]);
  assert.deepEqual(await keys({ start: "\x01", end: "\x03" }, { reverse: true }), ["2", "1,255,0", "1,255"]);
  const binary = await client.get(Buffer.of(255, 255));
  assert.throws(() => binary.key, /not valid/);
});

test("a transaction sees its own writes, and writes nothing if it throws", async () => {
  const { client } = node;
  for (const key of "bdf") await client.put(`own/${key}`, "old");
  let leaked;
  const transaction = client.transaction(async (tx) => {
    leaked = tx;
    const buffer = Buffer.from("new");
    for (const key of "abeg") tx.put(`own/${key}`, buffer);
    buffer.fill(0);
    tx.delete("own/d", { keyspace: "default" });
    assert.equal(await tx.get("own/d"), undefined);
    const scan = (options) => collect(tx.scan({ prefix: "own/" }, options), (e) => `${e.key.at(-1)}=${e.text()}`);
    const want = ["a=new", "b=new", "e=new", "f=old", "g=new"];
    assert.deepEqual(await scan(), want);
    assert.deepEqual(await scan({ reverse: true }), want.toReversed());
    throw new Error("undo");
  });
  await assert.rejects(transaction, /^Error: undo$/);
  assert.equal(await client.get("own/a"), undefined);
  assert.throws(() => leaked.put("own/a", "late"), { reason: "closed" });
});

test("a transaction runs again only if the part that it has scanned changes", async () => {
  const { client } = node;
  await client.put("queue/5", "x");
  for (const [inserted, want] of [
    ["queue/6", 1],
    ["queue/4", 2],
  ]) {
    let runs = 0;
    await client.transaction(async (tx) => {
      for await (const first of tx.scan({ prefix: "queue/" })) {
        tx.put("head", first.key);
        break;
      }
      if (++runs === 1) await client.put(inserted, "x");
    });
    assert.equal(runs, want);
  }
});

test("a transaction reserves its keys after two conflicts", async (t) => {
  const methods = [];
  const client = await clientThrough(t, node, ({ method, forward }) => methods.push(method) && forward());
  let runs = 0;
  await client.transaction(async (tx) => {
    await tx.get("hot");
    if (++runs <= 2) await node.client.put("hot", runs);
    tx.put("hot", "mine");
  });
  assert.deepEqual(methods, ["Level", "Txn", "Commit", "Txn", "Commit", "Turn", "Get", "Commit", "Turn"]);
});

test("a transaction reserves the whole span of a scan after three conflicts", async (t) => {
  for (const [reverse, part] of [
    [false, "head/ head/m\0"],
    [true, "head/m head0"],
  ]) {
    await node.client.put("head/m", "x");
    const spans = [];
    let commits = 0;
    const client = await clientThrough(t, node, ({ method, body, forward }) => {
      const turn = method === "Turn" && fromBinary(TurnRequestSchema, body);
      if (turn && !turn.end) spans.push(`${Buffer.from(turn.spans[0].key)} ${Buffer.from(turn.spans[0].end)}`);
      return method === "Commit" && ++commits <= 3 ? rejection("conflict") : forward();
    });
    await client.transaction(async (tx) => {
      for await (const entry of tx.scan({ prefix: "head/" }, { reverse })) return tx.delete(entry.key);
    });
    assert.deepEqual(spans, [part, "head/ head0"]);
  }
});

test("the client's keyspace applies to keys, transactions and guards", async (t) => {
  await node.client.call(Keyspaces.method.create, { name: "shop" });
  const shop = new Almanac({ endpoints: [node.endpoint], keyspace: "shop" });
  t.after(() => shop.close());
  await shop.createTopic("guarded");
  await shop.transaction((tx) => tx.put("open", "yes"));
  assert.equal(await node.client.get("open"), undefined);
  assert.equal((await node.client.get("open", { keyspace: "shop" })).text(), "yes");
  const held = await shop.publish("guarded", "", { delay: "1h", onlyIf: "open exists" });
  const skipped = await shop.publish("guarded", "", { delay: "1h", onlyIf: "open exists", keyspace: "default" });
  await node.advance("2h");
  assert.equal((await shop.getEvent("guarded", held)).state, "due");
  assert.equal((await shop.getEvent("guarded", skipped)).state, "skipped");
  await shop.put("written", "after another client has advanced the time");
});

test("closing the client ends a watch", async () => {
  const client = new Almanac({ endpoints: [node.endpoint] });
  const watch = client.watch({ key: "watched" }, { fromRevision: await client.put("watched", "x") });
  assert.equal((await watch.next()).value.text(), "x");
  await Promise.all([assert.rejects(watch.next(), { reason: "closed" }), client.close()]);
});

test("a rejected read does not fail the commit", async () => {
  await node.client.transaction(async (tx) => {
    await tx.get("after-rejection");
    await assert.rejects(tx.get("k", { keyspace: "missing" }), { reason: "not_found" });
    await assert.rejects(tx.scan({ prefix: "k" }, { keyspace: "missing" }).next(), { reason: "not_found" });
    tx.put("after-rejection", "x");
  });
  assert.equal((await node.client.get("after-rejection")).text(), "x");
});
