import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { Almanac, UnknownOutcomeError } from "@almanacdb/client";
import { clientThrough, collect, deferred, rejection, sharedNode } from "./support.mjs";

setFlagsFromString("--expose-gc");
const collectGarbage = runInNewContext("gc");
const node = sharedNode();
const limit = { timeout: 120_000 };
const hang = () => new Promise(() => {});

/** Starts a server that answers Level, and sends only the headers of its other responses. */
async function stallingServer(t, status) {
  const stalled = deferred();
  const server = createServer((request, response) => {
    const headers = { "content-type": request.headers.accept, "almanac-time": `${Date.now()}` };
    if (request.url.endsWith("/Level")) return response.writeHead(200, headers).end(Uint8Array.of(8, 9));
    response.writeHead(status, headers).flushHeaders();
    stalled.resolve({ disconnected: once(response, "close") });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return { endpoints: [`127.0.0.1:${server.address().port}`], stalled: stalled.promise };
}

test("an abort, close and a timeout end a stalled response after a garbage collection", limit, async (t) => {
  const calls = [
    [200, (client, options) => client.get("k", options)],
    [503, (client, options) => client.get("k", options)],
    [200, (client, options) => collect(client.scan({ prefix: "k" }, options))],
    [200, (client, options) => collect(client.listEvents("t", options))],
    [200, (client, options) => collect(client.watch({ prefix: "k" }, options))],
  ];
  const check = async (reason, [status, call]) => {
    const { endpoints, stalled } = await stallingServer(t, status);
    const client = new Almanac({ endpoints, timeout: reason === "unavailable" ? "5s" : "1h" });
    const abort = new AbortController();
    const failed = assert.rejects(call(client, { signal: abort.signal }), { reason });
    const { disconnected } = await stalled;
    for (let i = 0; i < 3; i++) await sleep(20).then(() => collectGarbage());
    if (reason === "cancelled") abort.abort();
    if (reason === "closed") await client.close();
    await Promise.all([failed, disconnected]);
  };
  await Promise.all(["cancelled", "closed", "unavailable"].flatMap((how) => calls.map((call) => check(how, call))));
});

test("close ends a call that waits for its next attempt", limit, async (t) => {
  const rejected = deferred();
  const client = await clientThrough(t, node, ({ method, forward }) => {
    if (method !== "Get") return forward();
    rejected.resolve();
    return rejection("busy", { retry_after_ms: 600_000 });
  });
  const failed = assert.rejects(client.get("k", { timeout: "1h" }), { reason: "closed" });
  await rejected.promise.then(() => sleep(200));
  await client.close();
  await failed;
});

/** Returns a client whose first publish meets a fault. */
async function firstPublish(t, topic, fault, options) {
  await node.client.createTopic(topic, { partitions: 1 });
  const sent = deferred();
  let requests = 0;
  const intercept = ({ method, forward }) => {
    if (method !== "Publish" || requests++ > 0) return forward();
    sent.resolve();
    return fault(forward);
  };
  return { client: await clientThrough(t, node, intercept, options), sent: sent.promise };
}

test("a stalled publish holds back only the events with its ordering key", limit, async (t) => {
  const gate = deferred();
  const { client, sent } = await firstPublish(t, "lanes", (forward) => gate.promise.then(forward), { timeout: "1h" });
  const first = client.publish("lanes", "first", { key: "a" });
  await sent;
  const second = client.publish("lanes", "second", { key: "a" });
  await client.publish("lanes", "other", { key: "b" });
  gate.resolve();
  await Promise.all([first, second]);
  const stored = await collect(node.client.listEvents("lanes", { state: "all" }), (event) => event.text());
  assert.deepEqual(stored, ["other", "first", "second"]);
});

test("a publish with a long timeout does not keep its batch on a node that hangs", limit, async (t) => {
  const { client } = await firstPublish(t, "patient", hang, { timeout: "1h" });
  await Promise.all(["1h", "15s"].map((timeout) => client.publish("patient", "", { timeout })));
});

test("a request ends when all its publishes have been aborted", limit, async (t) => {
  const { client, sent } = await firstPublish(t, "abandoned", hang, { timeout: "1h" });
  const abort = new AbortController();
  const publish = client.publish("abandoned", "", { signal: abort.signal });
  await sent;
  abort.abort();
  await assert.rejects(publish, UnknownOutcomeError);
  await client.close();
});

test("close finishes the started publishes, and rejects later publishes and workers", limit, async (t) => {
  await node.client.createTopic("closing");
  const [arrived, released] = [deferred(), deferred()];
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    if (method !== "Publish") return forward();
    arrived.resolve();
    await released.promise;
    return forward();
  });
  const started = client.publish("closing", "");
  await arrived.promise;
  const closed = client.close();
  await new Promise(setImmediate);
  const later = client.publish("closing", "");
  released.resolve();
  assert.throws(() => client.work("closing", "g", () => {}), { reason: "closed" });
  await assert.rejects(later, { reason: "closed" });
  assert.equal((await started).outcome, "published");
  await closed;
});
