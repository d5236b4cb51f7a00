import { once } from "node:events";
import { createServer } from "node:http";
import { buffer } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { after, before } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Almanac } from "@almanacdb/client";
import { startDevNode } from "@almanacdb/client/testing";
import { create, toBinary } from "@bufbuild/protobuf";

/** Starts one node for the tests of a file. */
export function sharedNode() {
  const node = {};
  before(async () => Object.assign(node, await startDevNode()));
  after(() => node.stop());
  return node;
}

export async function collect(iterable, map = (item) => item) {
  const items = [];
  for await (const item of iterable) items.push(map(item));
  return items;
}

export async function until(condition) {
  const deadline = Date.now() + 60_000;
  while (!(await condition())) {
    if (Date.now() > deadline) throw new Error(`still waiting for ${condition}`);
    await sleep(10);
  }
}

export function deferred() {
  const result = {};
  result.promise = new Promise((resolve) => Object.assign(result, { resolve }));
  return result;
}

export const aborted = (signal) => (signal.aborted ? Promise.resolve() : once(signal, "abort"));

/**
 * Starts a proxy for a node. For each request, it sends the Response that `intercept` returns, or
 * closes the connection if there is none. `forward` asks the node.
 */
export async function proxy(t, node, intercept) {
  const server = createServer(async (request, response) => {
    const { url, headers } = request;
    const body = await buffer(request).catch(() => {});
    if (!body) return; // The client has hung up.
    const forward = () => fetch(`http://${node.endpoint}${url}`, { method: "POST", headers, body }).catch(() => {});
    const reply = await intercept({ method: url.split("/").at(-1), headers, body, forward });
    if (!reply) return response.destroy();
    response.writeHead(reply.status, Object.fromEntries(reply.headers));
    await pipeline(reply.body ?? [], response).catch(() => {});
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `127.0.0.1:${server.address().port}`;
}

export async function clientThrough(t, node, intercept, options) {
  const client = new Almanac({ endpoints: [await proxy(t, node, intercept)], ...options });
  t.after(() => client.close());
  return client;
}

export const respond = (schema, fields) =>
  new Response(toBinary(schema, create(schema, fields)), { headers: { "content-type": "application/proto" } });

export const rejection = (reason, fields) => Response.json({ error: "injected", reason, ...fields }, { status: 400 });

/** Returns a function that takes the warnings since its last call. */
export function captureWarnings(t) {
  const warnings = [];
  t.mock.method(process, "emitWarning", (message) => warnings.push(message));
  return () => warnings.splice(0).join("\n");
}
