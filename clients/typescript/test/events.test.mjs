import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { PublishManyError } from "@almanacdb/client";
import { Events, PublishRequestSchema, PublishResponseSchema } from "@almanacdb/client/api/events";
import { Groups } from "@almanacdb/client/api/groups";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { context, ROOT_CONTEXT, trace } from "@opentelemetry/api";
import { clientThrough, collect, deferred, sharedNode } from "./support.mjs";

const node = sharedNode();
const payloads = (topic) => collect(node.client.listEvents(topic, { state: "all" }), (event) => event.text());

test("an event can be deduplicated, replaced, rescheduled and cancelled", async () => {
  const { client } = node;
  await client.createTopic("life");
  await client.createTopic("life");
  const ref = { id: "a", key: "👩‍🚀" };
  const publish = (options) => client.publish("life", "x", { ...ref, delay: "1.5h", headers: { h: "é" }, ...options });
  const results = await Promise.all([publish(), publish(), publish({ replace: true })]);
  assert.deepEqual(
    results.map(({ outcome }) => outcome),
    ["published", "duplicate", "replaced"],
  );
  const pending = await client.transaction((tx) => [tx.publish("life", "x", ref), tx.publish("life", "y")]);
  assert.deepEqual(pending, [{ outcome: "duplicate" }, { outcome: "published" }]);

  const at = new Date("2090-01-01");
  assert.equal(await client.reschedule("life", JSON.parse(JSON.stringify(results[2])), { at, payload: [1] }), "moved");
  const event = await client.getEvent("life", ref);
  assert.deepEqual([event.due, event.json(), event.key, event.header("h")], [at, [1], ref.key, "é"]);
  assert.equal(await client.cancel("life", ref), "cancelled");
  const refused = { index: 0, answer: "already_cancelled", reason: "" };
  await assert.rejects(
    client.transaction((tx) => tx.cancel("life", ref)),
    { reason: "item_refused", refused },
  );
  await client.transaction((tx) => tx.cancel("life", ref, { ifPending: true }));
  await client.publish("life", "", { id: "due" });
  await client.transaction((tx) => tx.cancel("life", { id: "due" }, { ifUnfinished: true }));
  assert.equal(await client.cancel("life", { id: "due" }), "already_cancelled");
});

test("concurrent publishes share requests, and keep their order", async (t) => {
  let requests = 0;
  const client = await clientThrough(t, node, ({ method, forward }) => {
    if (method === "Publish") requests++;
    return forward();
  });
  await client.createTopic("order");
  // These exceed one request, but not the initial window, whose later size depends on the delay.
  const want = Array.from({ length: 1010 }, (_, i) => `${i}`);
  const published = Promise.all(want.map((payload) => client.publish("order", payload, { key: "k" })));
  await client.close();
  await published;
  assert.equal(requests, 2);
  assert.deepEqual(await payloads("order"), want);
});

test("one rejected event does not fail the rest of its batch", async () => {
  await node.client.createTopic("mixed");
  const events = [{ payload: "good" }, { payload: "bad", onlyIf: "not a condition" }];
  const error = await node.client.publishMany("mixed", events).catch((error) => error);
  assert.ok(error instanceof PublishManyError);
  assert.deepEqual(
    error.results.map((result) => result.outcome ?? result.reason),
    ["published", "invalid_argument"],
  );
  assert.deepEqual(await payloads("mixed"), ["good"]);
});

test("an event with an unknown outcome is retried without a second copy", async (t) => {
  let attempts = 0;
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    const response = await forward();
    if (method !== "Publish" || ++attempts > 1) return response;
    const message = fromBinary(PublishResponseSchema, new Uint8Array(await response.arrayBuffer()));
    const { results } = create(PublishResponseSchema, {
      results: [{ error: { detail: { reason: "unknown_outcome" } } }],
    });
    message.results[1] = results[0];
    return new Response(toBinary(PublishResponseSchema, message), { headers: { "content-type": "application/proto" } });
  });
  await client.createTopic("partial");
  await client.publishMany("partial", [{ payload: "a" }, { payload: "b" }]);
  assert.equal(attempts, 2);
  assert.deepEqual(await payloads("partial"), ["a", "b"]);
});

test("an aborted publish has an unknown outcome only if it was sent", async (t) => {
  const [sent, resume] = [deferred(), deferred()];
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    const response = await forward();
    if (method !== "Publish") return response;
    sent.resolve();
    await resume.promise;
    return response;
  });
  await client.createTopic("aborted");
  const abort = new AbortController();
  const first = client.publish("aborted", "sent", { signal: abort.signal });
  await sent.promise;
  const second = client.publish("aborted", "queued", { signal: abort.signal });
  abort.abort();
  await Promise.all([
    assert.rejects(first, { name: "UnknownOutcomeError" }),
    assert.rejects(second, { reason: "cancelled" }),
  ]);
  resume.resolve();
  await client.close();
  assert.deepEqual(await payloads("aborted"), ["sent"]);
});

test("a schedule publishes its runs unless it is paused", async () => {
  const { client } = node;
  await client.createTopic("runs");
  const { next } = await client.putSchedule("runs", "daily", { every: "1d", payload: "tick" });
  await node.advance(next);
  await client.pauseSchedule("runs", "daily");
  await node.advance("3d");
  assert.deepEqual(await payloads("runs"), ["tick"]);
  await client.resumeSchedule("runs", "daily");
  const { paused, definition } = await client.getSchedule("runs", "daily");
  assert.deepEqual([paused, definition.every], [false, 86_400_000]);
  await client.deleteSchedule("runs", "daily");
  assert.deepEqual(await collect(client.listSchedules("runs")), []);
});

test("a generic stream yields generated messages", async () => {
  await node.client.createTopic("generic");
  await node.client.publish("generic", "x", { id: "a", delay: "1d" });
  const chunks = await collect(node.client.stream(Events.method.list, { topic: "generic" }));
  assert.deepEqual(
    chunks.flatMap(({ events }) => events.map(({ messageId }) => messageId)),
    ["a"],
  );
});

test("calls carry the active span, and each event of a batch carries its own", async (t) => {
  const storage = new AsyncLocalStorage();
  context.setGlobalContextManager({
    active: () => storage.getStore() ?? ROOT_CONTEXT,
    with: (value, run) => storage.run(value, run),
    disable() {},
  });
  t.after(() => context.disable());
  const inTrace = (digit, run) =>
    context.with(
      trace.setSpanContext(ROOT_CONTEXT, { traceId: digit.repeat(32), spanId: "1".repeat(16), traceFlags: 1 }),
      run,
    );
  const seen = [];
  const client = await clientThrough(t, node, ({ method, headers, body, forward }) => {
    const events = method === "Publish" ? fromBinary(PublishRequestSchema, body).events : [];
    const traces = [headers, ...events].map(({ traceparent }) => traceparent?.[3] ?? "none");
    if (["Put", "Publish"].includes(method)) seen.push(traces.join());
    return forward();
  });
  await client.createTopic("traced");
  const headers = { traceparent: `00-${"e".repeat(32)}-${"1".repeat(16)}-01` };
  const publish = () => client.publish("traced", "", { headers });
  await inTrace("a", () => client.put("k", "v"));
  await inTrace("b", publish);
  await Promise.all([inTrace("c", publish), inTrace("d", publish), publish()]);
  assert.deepEqual(seen, ["a", "b,b", "none,c,d,none"]);

  const handled = deferred();
  const handler = (job) => handled.resolve([job.spanContext.traceId[0], trace.getSpanContext(context.active())]);
  const worker = inTrace("f", () => client.work("traced", "g", handler));
  assert.deepEqual(await handled.promise, ["e", undefined]);
  await worker.stop();
});

test("a group's limits reach the cluster", async () => {
  await node.client.createTopic("limited");
  await node.client.createGroup("limited", "g", { maxInFlight: 20, rateEvents: 0.5, keyInFlight: 3 });
  const { policy } = (await node.client.call(Groups.method.describe, { topic: "limited", group: "g" })).group;
  assert.deepEqual([policy.maxInFlight, policy.rateEvents, policy.keyInFlight], [20, 0.5, 3]);
});
