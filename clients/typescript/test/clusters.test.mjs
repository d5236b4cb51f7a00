import assert from "node:assert/strict";
import { test } from "node:test";
import { Almanac } from "@almanacdb/client";
import { deferred, proxy, sharedNode, until } from "./support.mjs";

const { Membership } = await import(new URL("transport/membership.js", import.meta.resolve("@almanacdb/client")));
const { Rotation } = await import(new URL("transport/rotation.js", import.meta.resolve("@almanacdb/client")));
const [first, second] = [sharedNode(), sharedNode()];

/** Starts an address that leads to a node, and makes that advertise `nodes`. Tests can change its fields. */
async function address(t, node) {
  const door = { node, nodes: [], requests: [], up: true };
  const target = {
    get endpoint() {
      return door.node.endpoint;
    },
  };
  door.endpoint = await proxy(t, target, async ({ headers, forward }) => {
    door.requests.push(headers);
    const response = door.up ? await forward() : undefined;
    await door.onResponse?.();
    if (!response?.headers.has("almanac-nodes")) return response;
    const advertised = { ...Object.fromEntries(response.headers), "almanac-nodes": door.nodes.join() };
    return new Response(response.body, { status: response.status, headers: advertised });
  });
  return door;
}

function open(t, doors, options) {
  const client = new Almanac({ endpoints: doors.map(({ endpoint }) => endpoint), ...options });
  t.after(() => client.close());
  return client;
}

test("a client fails if its endpoints belong to different clusters", async (t) => {
  const doors = [await address(t, first), await address(t, second)];
  const both = deferred();
  let responses = 0;
  for (const door of doors) door.onResponse = () => (++responses === 2 ? both.resolve() : both.promise);
  await assert.rejects(open(t, doors).put("split", "v"), ({ reason, message }) => {
    return reason === "invalid_argument" && doors.every(({ endpoint }) => message.includes(endpoint));
  });
});

test("a running client follows another cluster only once most endpoints have changed", async (t) => {
  const doors = [await address(t, first), await address(t, first)];
  const client = open(t, doors);
  await client.put("replaced", "first");
  doors[0].node = second;
  doors[1].up = false;
  await assert.rejects(client.put("replaced", "lost", { timeout: "1s" }));
  assert.equal(await second.client.get("replaced"), undefined);
  Object.assign(doors[1], { node: second, up: true });
  await client.put("replaced", "second");
  assert.equal((await second.client.get("replaced")).text(), "second");
});

test("a client with one endpoint sends no probe, and follows a replacement", async (t) => {
  const door = await address(t, first);
  const client = open(t, [door]);
  await client.put("only", "first");
  assert.equal(door.requests.length, 2); // the feature level, and the put
  door.node = second;
  await client.put("only", "second");
  assert.equal((await second.client.get("only")).text(), "second");
});

test("a worker moves to a learned address of its cluster, and sends only probes to another", async (t) => {
  const [own, foreign, learned] = [await address(t, first), await address(t, second), await address(t, first)];
  own.nodes = [own, foreign, learned].map(({ endpoint }) => endpoint);
  learned.nodes = own.nodes;
  await first.client.createTopic("moved");
  const client = open(t, [own]);
  const jobs = [];
  client.work("moved", "g", (job) => jobs.push(job), { onError() {} });
  await client.get("any");
  assert.deepEqual(learned.requests, []);
  own.up = false;
  await until(() => learned.requests.length > 1 && foreign.requests.length > 0);
  await first.client.publish("moved", "");
  await until(() => jobs.length > 0);
  assert.ok(foreign.requests.every((headers) => headers["almanac-cluster"] === "none"));
  await client.close();
});

test("learned addresses keep TLS, and bypass no proxy", () => {
  const probed = (endpoint, allows = () => true) => {
    const addresses = [];
    const membership = new Membership([endpoint], async (each) => void addresses.push(each), allows);
    membership.observe(endpoint, 200, "id", "b:7402");
    assert.equal(membership.after(endpoint), endpoint);
    return addresses.join();
  };
  assert.equal(probed("https://a:7402"), "https://b:7402");
  assert.deepEqual(
    [probed("http://a:7402/almanac"), probed("https://a"), probed("http://a:7402", () => false)],
    ["", "", ""],
  );
});

test("a client keeps its cluster while a load balancer also leads to another", async () => {
  let probes = 0;
  const membership = new Membership(["http://a"], async () => (++probes % 4 ? "stray" : "own"), Boolean);
  membership.observe("http://a", 200, "own");
  await until(() => {
    assert.throws(
      () => membership.observe("http://a", 421, "stray"),
      ({ error }) => /different clusters/.test(error.message),
    );
    return probes > 4;
  });
});

test("a client returns from a learned address to its endpoint", async () => {
  const membership = new Membership(["http://a:1"], async () => "own", Boolean);
  membership.observe("http://a:1", 200, "own", "b:1");
  await until(() => membership.after("http://a:1") === "http://b:1");
  const nodes = new Rotation(membership, "http://b:1");
  await until(() => nodes.current === "http://a:1");
});
