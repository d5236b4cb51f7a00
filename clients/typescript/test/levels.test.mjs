import assert from "node:assert/strict";
import { test } from "node:test";
import { Access } from "@almanacdb/client/api/access";
import { Cluster, LevelRequestSchema } from "@almanacdb/client/api/cluster";
import { Events, file_almanac_v1_events } from "@almanacdb/client/api/events";
import { level as levelOption } from "@almanacdb/client/api/level";
import { clone, create, createFileRegistry, fromBinary, setExtension } from "@bufbuild/protobuf";
import { FieldOptionsSchema, FileDescriptorProtoSchema } from "@bufbuild/protobuf/wkt";
import { clientThrough, collect, rejection, respond, sharedNode } from "./support.mjs";

const node = sharedNode();

/** Returns a client to which the node reports `cluster.level`, and a log of its requests. */
async function clientOf(t, cluster, options) {
  const requests = [];
  const intercept = async ({ method, body, forward }) => {
    if (method === "Login") return respond(Access.method.login.output, { lastsMs: 0n });
    if (method !== "Level") {
      requests.push(method);
      return forward();
    }
    requests.push(`Level ${fromBinary(LevelRequestSchema, body).atLeast}`);
    if (requests.length <= cluster.failures) return rejection("unavailable");
    // The request itself could make the node wait for a level that it lacks.
    const response = await fetch(`http://${node.endpoint}/${Cluster.typeName}/Level`, {
      method: "POST",
      headers: { "content-type": "application/proto", accept: "application/proto" },
    });
    const headers = [...response.headers].filter(([name]) => name !== "content-length");
    return new Response(Uint8Array.of(8, cluster.level), { headers });
  };
  return { client: await clientThrough(t, node, intercept, options), requests };
}

/** Returns the methods of Events, as they would be if a field needed level 10. */
function withNewField(messageName, fieldName) {
  const file = clone(FileDescriptorProtoSchema, file_almanac_v1_events.proto);
  const message = file.messageType.find(({ name }) => name === messageName);
  const field = message.field.find(({ name }) => name === fieldName);
  field.options = create(FieldOptionsSchema);
  setExtension(field.options, levelOption, 10);
  const imports = file_almanac_v1_events.dependencies;
  file.dependency = imports.map(({ proto }) => proto.name);
  const registry = createFileRegistry(file, (name) => imports.find(({ proto }) => proto.name === name));
  return registry.getService(Events.typeName).method;
}

test("the client refuses a cluster below level 9, until its upgrade is finalized", async (t) => {
  const cluster = { level: 8 };
  const { client, requests } = await clientOf(t, cluster);
  const expected = {
    reason: "unimplemented",
    message: /needs feature level 9, but the cluster has level 8/,
    remedy: /upgrade all nodes to 0\.5\.0.*almanac cluster finalize/,
  };
  await assert.rejects(client.put("k", "v"), expected);
  await assert.rejects(client.publish("t", ""), expected);
  await assert.rejects(client.work("t", "g", assert.fail).done, expected);
  await assert.rejects(client.serve([client.queue("q").task("a", assert.fail).queue]).done, expected);
  assert.deepEqual(new Set(requests), new Set(["Level 9"]));
  cluster.level = 9;
  await client.put("k", "v");
});

test("the client checks the level once, and waits for a node that does not know it yet", async (t) => {
  const { client, requests } = await clientOf(t, { level: 9, failures: 1 });
  await client.put("k", "v");
  await client.queue("once").task("a").using({ id: "a", unique: "unfinished" }).enqueue();
  assert.deepEqual(
    requests.filter((request) => request.startsWith("Level")),
    ["Level 9", "Level 9"],
  );
});

test("a new login does not fail at a node that has just started, and reports a lower level", async (t) => {
  const cluster = { level: 9 };
  const { client, requests } = await clientOf(t, cluster, { user: "ann", password: "secret" });
  await client.put("k", "v");
  cluster.level = 5;
  await client.put("k", "v");
  assert.deepEqual(requests, ["Level 9", "Put", "Level 9", "Put"]);
});

test("a call that sets a newer field fails until the cluster has its level", async (t) => {
  const cluster = { level: 9 };
  const { client, requests } = await clientOf(t, cluster);
  const { publish } = withNewField("NewEvent", "message_id");
  const newer = { topic: "newer", events: [{}, { messageId: "a" }] };
  await client.createTopic("newer");
  await client.call(publish, { topic: "newer", events: [{}] });
  requests.length = 0;
  await assert.rejects(client.call(publish, newer), {
    reason: "unimplemented",
    message: /NewEvent\.message_id needs feature level 10, but the cluster has level 9/,
  });
  cluster.level = 10;
  await client.call(publish, newer);
  await client.call(publish, newer);
  assert.deepEqual(requests, ["Level 10", "Level 10", "Publish", "Publish"]);
});

test("a stream that sets a newer field fails", async (t) => {
  const { client } = await clientOf(t, { level: 9 });
  const { list } = withNewField(Events.method.list.input.name, "topic");
  await assert.rejects(collect(client.stream(list, { topic: "t" })), /topic needs feature level 10/);
});

test("attempts, expires and stats are refused below level 10, and other jobs of the batch are not", async (t) => {
  const cluster = { level: 9 };
  const { client } = await clientOf(t, cluster);
  const queue = client.queue("instructions");
  const task = queue.task("t");
  const tooNew = (feature) => ({ reason: "unimplemented", message: new RegExp(`${feature} needs feature level 10`) });
  await Promise.all([
    assert.rejects(task.using({ attempts: 2 }).enqueue(), tooNew("attempts")),
    task.enqueue(),
    assert.rejects(task.using({ expires: "1h" }).enqueueMany([[], []]), tooNew("expires")),
  ]);
  const inTransaction = () => client.transaction((tx) => task.using({ tx, attempts: 2 }).enqueue());
  await assert.rejects(inTransaction(), tooNew("attempts"));
  await assert.rejects(
    queue.workflow("w").using({ id: "w", attempts: 2 }).signalOrStart("s", 1, []),
    tooNew("attempts"),
  );
  await assert.rejects(queue.task("cron", { cron: "@daily", expires: "1h" }).queue.sync(), tooNew("expires"));
  await assert.rejects(queue.stats(), tooNew("queue.stats"));
  assert.equal((await collect(client.listEvents(queue.name, { state: "all" }))).length, 1);
  cluster.level = 10;
  await inTransaction();
});
