import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { RecordsAwaitRequestSchema } from "@almanacdb/client/api/records";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, rejection, sharedNode, until } from "./support.mjs";

const node = sharedNode();

function enqueue(client, queue, count) {
  const task = client.queue(queue, { partitions: 1 }).task("echo");
  return task.enqueueMany(Array.from({ length: count }, (_, i) => [i]));
}

const serve = (queue, handler = (_job, i) => i) =>
  node.client.serve([node.client.queue(queue).task("echo", handler).queue]);

test("callers that arrive and are answered one by one send their IDs only a few times", async (t) => {
  let ids = 0;
  const client = await clientThrough(t, node, ({ method, body, forward }) => {
    if (method.startsWith("Await")) ids += fromBinary(RecordsAwaitRequestSchema, body).events.length;
    return forward();
  });
  const results = [];
  for (const handle of await enqueue(client, "linear", 300)) {
    results.push(handle.result({ timeout: "2m" }));
    await setImmediate();
  }
  serve("linear", (_job, i) => Promise.resolve(results[i - 1]).then(() => i));
  assert.deepEqual(await Promise.all(results), [...results.keys()]);
  assert.ok(ids < 12 * results.length, `${ids} IDs`);
});

test("after a broken stream, only the unanswered callers ask again", async (t) => {
  const sizes = [];
  const client = await clientThrough(t, node, async ({ method, body, forward }) => {
    if (method === "Await" && sizes.length === 2) return rejection("busy");
    if (method !== "AwaitAll") return forward();
    sizes.push(fromBinary(RecordsAwaitRequestSchema, body).events.length);
    if (sizes.length === 2) return rejection("busy");
    if (sizes.length > 2) return forward();
    const line = { records: [{ index: 1, status: "JOB_STATUS_SUCCEEDED", result: btoa("1") }] };
    return new Response(`${JSON.stringify(line)}\n`, { headers: { "content-type": "application/x-ndjson" } });
  });
  const results = Promise.all((await enqueue(client, "broken", 3)).map((handle) => handle.result()));
  await until(() => sizes.length >= 3);
  serve("broken");
  assert.deepEqual(await results, [0, 1, 2]);
  assert.deepEqual(sizes.slice(0, 3), [3, 2, 2]);
});

for (const reason of ["unimplemented", "unavailable"]) {
  test(`results arrive although every stream is ${reason}`, async (t) => {
    const client = await clientThrough(t, node, ({ method, forward }) =>
      method === "AwaitAll" ? rejection(reason) : forward(),
    );
    const handles = await enqueue(client, reason, 3);
    serve(reason);
    assert.deepEqual(await Promise.all(handles.map((handle) => handle.result())), [0, 1, 2]);
  });
}

test("the polls of slow jobs merge when one of them must be sent again", async (t) => {
  const sizes = [];
  const client = await clientThrough(t, node, ({ method, body, forward }) => {
    if (!method.startsWith("Await")) return forward();
    sizes.push(fromBinary(RecordsAwaitRequestSchema, body).events.length);
    return sizes.length === 4 ? rejection("busy") : forward();
  });
  const results = [];
  for (const handle of await enqueue(client, "slow", 4)) {
    results.push(handle.result({ timeout: "2m" }));
    await until(() => sizes.length >= results.length);
  }
  await until(() => sizes.includes(4));
  serve("slow");
  assert.deepEqual(await Promise.all(results), [0, 1, 2, 3]);
});
