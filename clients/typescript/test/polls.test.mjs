import assert from "node:assert/strict";
import { test } from "node:test";
import { Almanac } from "@almanacdb/client";
import { Events, ReceiveAnyRequestSchema, ReceiveAnyResponseSchema } from "@almanacdb/client/api/events";
import { fromBinary } from "@bufbuild/protobuf";
import { clientThrough, deferred, proxy, rejection, respond, sharedNode, until } from "./support.mjs";

const node = sharedNode();
const run = async (task) => (await task.enqueue()).result();

/** Starts a worker for queues with one task each, which returns its queue's name by default. */
function serve(client, names, options, handler) {
  const queues = names.map((name) => client.queue(name, { partitions: 1 }));
  const tasks = queues.map((queue) => queue.task("a", handler ?? (() => queue.name)));
  return { tasks, worker: client.serve(queues, { onError() {}, ...options }) };
}

test("a worker has one poll open, for all its queues and its free slots", async (t) => {
  const polls = [];
  let open = 0;
  const client = await clientThrough(t, node, ({ method, body, forward }) => {
    if (method !== "ReceiveAny") return forward();
    const { sources, max } = fromBinary(ReceiveAnyRequestSchema, body);
    open++;
    polls.push({ open, request: `${sources.map(({ topic }) => topic)} ${max}` });
    return forward().finally(() => open--);
  });
  const finish = deferred();
  const { tasks, worker } = serve(client, ["c", "a", "b"], { concurrency: 5 }, () => finish.promise);
  await Promise.all(tasks.map((task) => task.enqueue()));
  await until(() => polls.at(-1)?.request === "c,a,b 2").finally(finish.resolve);
  await worker.stop();
  assert.ok(polls.every(({ open }) => open === 1));
});

test("an error of one queue does not stop the others, but a worker without any queue ends", async () => {
  const reported = deferred();
  const { tasks, worker } = serve(node.client, ["deleted", "kept"], { onError: reported.resolve });
  await Promise.all(tasks.map(run));
  await node.client.call(Events.method.deleteTopic, { name: "deleted" });
  assert.equal((await reported.promise).reason, "not_found");
  assert.equal(await run(tasks[1]), "kept");
  await tasks[0].queue.sync();
  assert.equal(await run(tasks[0]), "deleted");

  const ended = assert.rejects(worker.done, { reason: "not_found" });
  for (const name of ["deleted", "kept"]) await node.client.call(Events.method.deleteTopic, { name });
  await ended;
});

for (const [reason, refuse] of Object.entries({
  busy: () => rejection("busy"),
  unavailable: () => respond(ReceiveAnyResponseSchema, { results: [{ error: { detail: { reason: "unavailable" } } }] }),
})) {
  test(`a poll that meets "${reason}" moves its worker to another node`, async (t) => {
    let refusing;
    const intercept = ({ method, headers, forward }) => {
      if (method !== "ReceiveAny") return forward();
      refusing ??= headers.host;
      return headers.host === refusing ? refuse() : forward();
    };
    const client = new Almanac({ endpoints: [await proxy(t, node, intercept), await proxy(t, node, intercept)] });
    assert.equal(await run(serve(client, [reason]).tasks[0]).finally(() => client.close()), reason);
  });
}

test("a worker waits for a cluster that is down at its start", async (t) => {
  let up = false;
  const client = await clientThrough(t, node, ({ forward }) => up && forward(), { timeout: "1s" });
  const onError = () => {
    up = true;
  };
  const { worker } = serve(client, ["late"], { onError });
  assert.equal(await run(node.client.queue("late", { partitions: 1 }).task("a")), "late");
  await worker.stop();
});

test("unstored results pause the polls of their queue only if they are large", async (t) => {
  const jobs = 20; // Too few for the limits on the number of results.
  const stored = deferred();
  let runs = 0;
  let polled;
  const client = await clientThrough(t, node, ({ method, body, forward }) => {
    if (method === "ReceiveAny") polled = fromBinary(ReceiveAnyRequestSchema, body).sources.map(({ topic }) => topic);
    return method === "Write" ? stored.promise.then(forward) : forward();
  });
  const { tasks } = serve(client, ["small", "large"], { concurrency: 15 }, (_, bytes) => {
    runs++;
    return "x".repeat(bytes);
  });
  try {
    await tasks[0].enqueueMany(Array(jobs).fill([10]));
    await until(() => runs === jobs);
    await tasks[1].enqueueMany(Array(jobs).fill([250_000]));
    await until(() => runs > jobs && polled.join() === "small");
  } finally {
    stored.resolve();
  }
  assert.equal(await (await tasks[1].enqueue(1)).result(), "x");
  await client.close();
});

test("a queue that the cluster refuses does not stop the others, but a worker without any queue ends", async (t) => {
  const client = await clientThrough(t, node, ({ method, body, forward }) =>
    method === "CreateTopic" && body.includes("refused") ? rejection("too_large") : forward(),
  );
  const reported = deferred();
  const { tasks, worker } = serve(client, ["refused-1", "accepted"], { onError: reported.resolve });
  assert.equal((await reported.promise).reason, "too_large");
  assert.equal(await run(tasks[1]), "accepted");
  await worker.stop();
  await assert.rejects(serve(client, ["refused-2", "refused-3"]).worker.done, { reason: "too_large" });
});

test("a worker fails at once with the limit of its queues", () => {
  const names = Array.from({ length: 10_001 }, (_, i) => `tenant-${i}`);
  assert.throws(() => serve(node.client, names), /can serve 10000 queues/);
});

test("a setup that makes way holds up no later one", async () => {
  const { stagger } = await import(new URL("worker/stagger.js", import.meta.resolve("@almanacdb/client")));
  let started = 0;
  const refused = (makeWay) => {
    started++;
    makeWay();
    return new Promise(() => {});
  };
  void stagger(Array(100).fill(refused));
  await new Promise(setImmediate);
  assert.equal(started, 100);
});
