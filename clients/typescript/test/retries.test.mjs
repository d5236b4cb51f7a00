import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { ClientRequest } from "node:http";
import { test } from "node:test";
import { Almanac, UnknownOutcomeError } from "@almanacdb/client";
import { Access } from "@almanacdb/client/api/access";
import { Dev } from "@almanacdb/client/api/dev";
import { Events, PublishRequestSchema } from "@almanacdb/client/api/events";
import { Keyspaces } from "@almanacdb/client/api/keyspaces";
import { PutRequestSchema } from "@almanacdb/client/api/kv";
import { startDevNode } from "@almanacdb/client/testing";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, collect, proxy, rejection, sharedNode, until } from "./support.mjs";

const node = sharedNode();
const lost = () => undefined;
const reject = (reason, fields) => () => rejection(reason, fields);
const status = (code) => () => new Response("<html>", { status: code });

/** Returns a client whose first calls meet the given faults, and the bodies of all its calls. */
async function faulty(t, faults) {
  const bodies = [];
  const client = await clientThrough(t, node, ({ method, body, forward }) =>
    method === "Level" ? forward() : (faults[bodies.push(body) - 1] ?? forward)(),
  );
  return { client, bodies };
}

test("a write gets a new request ID only until it has been sent", async (t) => {
  const { end } = ClientRequest.prototype;
  const syscalls = ["connect", "read", "connect"];
  const numbers = [];
  t.mock.method(ClientRequest.prototype, "end", function (body) {
    const syscall =
      this.path.endsWith("/Put") && syscalls[numbers.push(fromBinary(PutRequestSchema, body).requestId.number) - 1];
    return syscall ? this.destroy(Object.assign(new Error("injected"), { syscall })) : end.call(this, body);
  });
  await node.client.put("unsent", "v");
  assert.deepEqual(
    numbers.map((number) => numbers.indexOf(number)),
    [0, 1, 1, 1],
  );
});

test("a write follows the retry table", async (t) => {
  for (const [faults, reason, again] of [
    [[reject("busy"), reject("locked"), reject("unavailable")], undefined, [false, false, false, false]],
    [[reject("not_leader"), lost, status(502)], undefined, [false, false, true, true]],
    [[reject("permission_denied")], "permission_denied", [false]],
    [[reject("rate_limited")], "rate_limited", [false]],
    [[status(413)], "too_large", [false]],
    [[lost, reject("rate_limited", { retry_after_ms: 5 })], undefined, [false, true, true]],
    [[lost, reject("permission_denied")], "unknown_outcome", [false, true]],
    [[reject("unknown_outcome"), reject("compare_failed")], "compare_failed", [false, true]],
  ]) {
    const { client, bodies } = await faulty(t, faults);
    const error = await client.put("k", "v").then(lost, (error) => error);
    assert.equal(error?.reason, reason);
    assert.equal(error instanceof UnknownOutcomeError, reason === "unknown_outcome");
    const ids = bodies.map((body) => fromBinary(PutRequestSchema, body).requestId);
    assert.deepEqual(
      ids.map((id) => id.again),
      again,
    );
    assert.equal(new Set(ids.map((id) => `${id.clientId} ${id.number}`)).size, 1);
  }
});

test("a generic call is repeated after a lost response only if it is idempotent", async (t) => {
  const { client } = await faulty(t, [lost, lost]);
  await assert.rejects(client.call(Keyspaces.method.list, {}), UnknownOutcomeError);
  await client.call(Keyspaces.method.list, {}, { idempotent: true });
});

test("a timeout leaves the outcome of a write unknown, but not that of a read", async (t) => {
  const client = await clientThrough(t, node, ({ method, forward }) =>
    ["Level", "Begin"].includes(method) ? forward() : new Promise(lost),
  );
  await client.revision(); // connects
  await assert.rejects(client.put("k", "v", { signal: AbortSignal.abort() }), { reason: "cancelled" });
  await assert.rejects(client.get("k", { timeout: 100 }), {
    reason: "unavailable",
    message: /did not respond in time/,
  });
  await assert.rejects(client.put("k", "v", { timeout: "2s" }), UnknownOutcomeError);
});

test("the client leaves a node that hangs", async (t) => {
  let hung;
  const hangs =
    (name) =>
    ({ method, forward }) => {
      if (method === "Put") hung ??= name;
      return name === hung ? new Promise(lost) : forward();
    };
  const client = new Almanac({ endpoints: [await proxy(t, node, hangs("a")), await proxy(t, node, hangs("b"))] });
  await client.put("k", "v", { timeout: "9s" });
});

test("the client leaves an endpoint whose TLS handshake fails", async () => {
  const plain = `https://${node.endpoint}`;
  // Each client starts at a random endpoint.
  for (let i = 0; i < 20; i++) await new Almanac({ endpoints: [plain, node.endpoint] }).put("k", "v");
  await assert.rejects(new Almanac({ endpoints: [plain] }).put("k", "v"), { reason: "unauthenticated" });
});

test("a stream that a proxy ends early resumes or fails", async (t) => {
  await node.client.createTopic("cut");
  for (const key of "abcd") {
    await node.client.put(`cut/${key}`, new Uint8Array(500_000));
    await node.client.publish("cut", new Uint8Array(500_000), { delay: "1h" });
  }
  const sizes = [() => 0, () => 5, (body) => 4 + body.readUInt32BE()];
  let cuts;
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    const size = ["Scan", "List"].includes(method) && cuts.shift();
    if (!size) return forward();
    const body = Buffer.from(await (await forward()).bytes());
    return new Response(body.subarray(0, size(body)), { headers: { "content-type": "application/x-protobuf-frames" } });
  });
  for (const read of [
    () => collect(client.scan({ prefix: "cut/" })),
    () => client.transaction((tx) => collect(tx.scan({ prefix: "cut/" }))),
    () => collect(client.listEvents("cut")),
  ]) {
    cuts = [...sizes];
    assert.equal((await read()).length, 4);
  }
  for (const size of sizes) {
    cuts = [size];
    await assert.rejects(collect(client.stream(Events.method.list, { topic: "cut" })), UnknownOutcomeError);
  }
});

test("a truncated unary response is not accepted", async (t) => {
  await node.client.put("truncated", "v");
  const headers = { "content-type": "application/proto", "content-length": "9", connection: "close" };
  const { client } = await faulty(t, [() => new Response("", { headers })]);
  assert.equal((await client.get("truncated")).text(), "v");
});

test("a publish does not fail because of the others in its batch", async (t) => {
  await node.client.createTopic("shared");
  let largest = 0;
  const client = await clientThrough(t, node, ({ method, body, forward }) => {
    const events = method === "Publish" ? fromBinary(PublishRequestSchema, body).events : [];
    if (events.length > 1) largest = Math.max(largest, body.length);
    if (events.some(({ onlyIf }) => onlyIf?.text === "secret exists")) return rejection("permission_denied");
    return events.length > 3 ? rejection("too_large") : forward();
  });
  const huge = "x".repeat(600_000);
  const options = [{}, { onlyIf: "secret exists" }, {}, {}, {}, {}, {}, {}, { id: huge }, { onlyIf: huge }, {}];
  const results = await Promise.allSettled(options.map((each, i) => client.publish("shared", i, each)));
  assert.equal(results[1].reason.reason, "permission_denied");
  const stored = await collect(client.listEvents("shared", { state: "all" }), (event) => event.json());
  assert.deepEqual(new Set(stored), new Set([0, 2, 3, 4, 5, 6, 7, 10]));
  assert.equal(stored.length, 8);
  assert.ok(largest < 1 << 20);
});

test("a write that never reached a node has failed for certain", async () => {
  const stopped = await startDevNode();
  await stopped.stop();
  const client = new Almanac({ endpoints: [stopped.endpoint] });
  await assert.rejects(client.put("k", "v", { timeout: "1s" }), { reason: "unavailable", remedy: /./ });
});

test("calls share one login, and renew it when it has expired", async (t) => {
  const secured = await startDevNode();
  t.after(secured.stop);
  const { method } = Access;
  await secured.client.call(method.createUser, { user: { name: "ann", grants: ["write:default/*"] }, password: "pw" });
  const { secret: token } = await secured.client.call(method.createToken, { token: { name: "roots", user: "root" } });
  const root = new Almanac({ endpoints: [secured.endpoint], token });
  await root.call(method.set, { on: true });

  let logins = 0;
  const countLogins = ({ method, forward }) => {
    if (method === "Login") logins++;
    return forward();
  };
  const ann = await clientThrough(t, secured, countLogins, { user: "ann", password: "pw" });
  const writeAll = () => Promise.all([1, 2, 3].map((i) => ann.put(`k${i}`, "v")));
  await writeAll();
  assert.equal(logins, 1);
  await root.call(Dev.method.advance, { target: { case: "byMs", value: 7_200_000n } });
  await writeAll();
  assert.equal(logins, 2);
  await assert.rejects(ann.get("k1"), { reason: "permission_denied" });

  // An idle client first asks for the cluster's time, with a login that may no longer be valid.
  await root.call(Dev.method.advance, { target: { case: "byMs", value: 7_200_000n } });
  const now = Date.now;
  t.mock.method(Date, "now", () => now() + 61_000);
  await writeAll();
  assert.equal(logins, 3);

  const wrong = await clientThrough(t, secured, countLogins, { user: "ann", password: "wrong" });
  await Promise.all([1, 2, 3].map(() => assert.rejects(wrong.put("k", "v"), { reason: "unauthenticated" })));
  assert.equal(logins, 4);
});

test("a development node ends with the process that started it", async () => {
  const program = `require("@almanacdb/client/testing").startDevNode().then((node) => console.log(node.endpoint))`;
  const endpoint = execFileSync(process.execPath, ["-e", program], { encoding: "utf8" }).trim();
  await until(() =>
    fetch(`http://${endpoint}/healthz`).then(
      () => false,
      () => true,
    ),
  );
});

test("startDevNode explains a missing binary", async () => {
  await assert.rejects(startDevNode({ binary: "/missing/almanac" }), /cannot run \/missing\/almanac/);
});
