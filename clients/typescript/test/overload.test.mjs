import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Almanac } from "@almanacdb/client";
import { clientThrough, deferred, proxy, rejection, sharedNode, until } from "./support.mjs";

const { Window } = await import(new URL("transport/window.js", import.meta.resolve("@almanacdb/client")));
const { now } = await import(new URL("core/clock.js", import.meta.resolve("@almanacdb/client")));
const node = sharedNode();
/** Fills a window, even after that has doubled three times. */
const large = new Uint8Array(900_000);
const fill = (client, options, puts = 12) =>
  Promise.allSettled(Array.from({ length: puts }, (_, n) => client.put(`large/${n}`, large, options)));

/** Runs a closed loop through a window, and returns the most calls in flight in its second half. */
async function mostInFlight(callers, duration, serve) {
  const window = new Window();
  const began = performance.now();
  let inFlight = 0;
  let most = 0;
  const caller = async () => {
    while (performance.now() - began < duration) {
      const deadline = performance.now() + 60_000;
      const place =
        window.tryEnter(10_000, deadline) ??
        (await new Promise((admit, fail) => window.wait("", 10_000, deadline, undefined, admit, fail)));
      inFlight++;
      if (performance.now() - began > duration / 2) most = Math.max(most, inFlight);
      if (performance.now() - began < duration) await serve(performance.now() - began);
      inFlight--;
      window.leave(place);
    }
  };
  await Promise.all(Array.from({ length: callers }, caller));
  return most;
}

test("the window limits the calls to an overloaded cluster, but not to a slow one", async () => {
  let freeAt = 0;
  const overloaded = (elapsed) => {
    freeAt = Math.max(freeAt, elapsed) + 20;
    return sleep(freeAt - elapsed);
  };
  const suddenlySlow = (elapsed) => sleep(elapsed < 300 ? 20 : 1000);
  const [queued, distant, slow] = await Promise.all([
    mostInFlight(300, 8000, overloaded),
    mostInFlight(300, 8000, () => sleep(600)),
    mostInFlight(300, 8000, suddenlySlow),
  ]);
  assert.ok(queued < 150, `${queued} calls were in flight`);
  assert.deepEqual([distant, slow], [300, 300]);
});

test("the window grows while its calls wait for an unavailable range, although others complete", async () => {
  const window = new Window();
  const enter = (bytes) => {
    const deadline = performance.now() + 10_000;
    return (
      window.tryEnter(bytes, deadline) ??
      new Promise((admit, fail) => window.wait("", bytes, deadline, undefined, admit, fail))
    );
  };
  const healthy = Array.from({ length: 60 }, () => enter(0));
  const unavailable = Promise.all(Array.from({ length: 3 }, () => enter(1 << 20)));
  const completing = setInterval(() => healthy.length > 0 && window.leave({ ...healthy.pop(), entered: now() }), 200);
  await unavailable.finally(() => clearInterval(completing));
});

test("the window does not take the stragglers of a burst for a slow cluster", async () => {
  const window = new Window();
  const fill = () => {
    const places = Array.from({ length: 1000 }, () => window.tryEnter(10_000, now() + 600_000));
    return places.filter(Boolean);
  };
  const burst = fill();
  await sleep(500);
  // Connections share a full link unevenly.
  for (const place of [...burst.slice(25), ...burst.slice(0, 25)]) window.leave(place);
  assert.ok(fill().length <= burst.length / 4);
});

test("a signal that many waiting publishes share aborts them all", async (t) => {
  const client = new Almanac({ endpoints: [node.endpoint] });
  t.after(() => client.close());
  const controller = new AbortController();
  const publishes = Array.from({ length: 20_000 }, () => client.publish("none", "x", { signal: controller.signal }));
  controller.abort();
  const reasons = (await Promise.allSettled(publishes)).map(({ reason }) => reason.reason);
  assert.deepEqual(new Set(reasons), new Set(["cancelled"]));
});

test("behind a full window, writes fail as not sent, while reads and a worker's calls pass", async (t) => {
  const release = deferred();
  const methods = [];
  const client = await clientThrough(t, node, async ({ method, forward }) => {
    methods.push(method);
    if (method === "Put") await release.promise;
    return forward();
  });
  await client.createTopic("jobs");
  await client.publishMany("jobs", [{ payload: "a" }, { payload: "b" }]);
  methods.length = 0;
  const filling = fill(client, { timeout: 120_000 }, 40); // The window cannot grow that far.
  await sleep(0);
  // These keep further calls from passing the queue.
  const passing = Promise.allSettled(Array.from({ length: 16 }, (_, i) => client.put("k", "v", { keyspace: `k${i}` })));
  const notSent = { reason: "deadline_exceeded", message: /was not sent/, remedy: /fewer calls/ };
  await Promise.all([
    assert.rejects(client.publish("jobs", "late", { timeout: 500 }), notSent),
    assert.rejects(client.cancel("jobs", { id: "x" }, { timeout: 500 }), notSent),
  ]);
  assert.equal(await client.get("missing"), undefined);
  assert.equal(await client.transaction((tx) => tx.get("missing"), { timeout: 500 }), undefined);
  let stepped = false;
  const worker = client.work("jobs", "g", async (job) => {
    if (stepped) return; // Only a job without steps is acked by UpdateDeliveries.
    await job.transaction("step", (tx) => tx.put("stepped", "1"));
    stepped = true;
  });
  await until(() => stepped && methods.includes("UpdateDeliveries"));
  assert.ok(!methods.includes("Publish") && !methods.includes("Cancel"));
  release.resolve();
  await Promise.all([filling, passing, worker.stop()]);
});

test("a frozen node costs the calls in the window no more than those in flight", async (t) => {
  let frozen;
  const timeouts = [];
  const endpoints = [];
  for (const index of [0, 1]) {
    const intercept = ({ method, headers, forward }) => {
      if (method === "Put") frozen ??= index;
      if (index !== frozen) return forward();
      timeouts.push(Number(headers["connect-timeout-ms"]));
      return new Promise(() => {});
    };
    endpoints.push(await proxy(t, node, intercept));
  }
  const client = new Almanac({ endpoints, timeout: 15_000 });
  t.after(() => client.close());
  const results = await fill(client);
  assert.deepEqual(
    results.filter(({ status }) => status === "rejected"),
    [],
  );
  // The later calls have waited in the window for a second or more.
  assert.ok(Math.min(...timeouts) < Math.max(...timeouts) - 700, `${timeouts}`);
});

test("publishes keep their order through the window, and closing waits for them", async () => {
  const client = new Almanac({ endpoints: [node.endpoint] });
  await client.createTopic("ordered", { partitions: 1 });
  const numbers = Array.from({ length: 5000 }, (_, n) => n);
  const publishes = numbers.map((n) => client.publish("ordered", `${n}`, { key: "k" }));
  await client.close();
  const sequences = (await Promise.all(publishes)).map(({ handle }) => Number(handle.split("-").at(-1)));
  assert.deepEqual(
    sequences,
    sequences.toSorted((a, b) => a - b),
  );
});

test("the window does not split the events of one key into more batches", async (t) => {
  let batches = 0;
  const client = await clientThrough(t, node, ({ method, forward }) => {
    if (method === "Publish") batches++;
    return forward();
  });
  await client.createTopic("one-key", { partitions: 1 });
  const payload = new Uint8Array(10_000);
  await Promise.all(Array.from({ length: 40 }, () => client.publish("one-key", payload, { key: "k" })));
  assert.equal(batches, 1);
});

test("the window shrinks for an overtaken call only if that has starved", () => {
  const shrinks = (overtaken, waited) => {
    const window = new Window();
    const [fast, ...slow] = Array.from({ length: 51 }, () => window.tryEnter(10_000, now() + 30_000));
    window.leave({ ...fast, entered: now() }, overtaken ? undefined : { error: new Error() });
    for (const place of slow.slice(25))
      window.leave({ ...place, entered: now() - 5000, deadline: now() + 15_000, waited });
    return !window.tryEnter(10_000, now() + 30_000);
  };
  assert.deepEqual([shrinks(false, 0), shrinks(true, 0), shrinks(true, 10_000)], [true, false, true]);
});

test("an error that reports a queue keeps its delay, from which the window learns", async (t) => {
  const queued = () => rejection("unknown_outcome", { retry_after_ms: 60_000 });
  const client = await clientThrough(t, node, ({ method, forward }) => (method === "Put" ? queued() : forward()));
  await assert.rejects(client.put("queued", "v"), { reason: "unknown_outcome", retryAfter: 60_000 });
});

test("one call of each kind passes the queue at a time, in order", async () => {
  const window = new Window();
  window.tryEnter(1 << 30, now() + 30_000);
  const [started, places] = [[], []];
  const signal = new AbortController();
  for (const name of ["slow 1", "slow 2", "put 1", "put 2", "put 3"]) {
    const start = (place) => started.push(name) && places.push(place);
    window.wait(name.split(" ")[0], 0, now() + 30_000, signal.signal, start, () => {});
  }
  window.leave(places[1]);
  await sleep(0);
  signal.abort();
  assert.deepEqual(started, ["slow 1", "put 1", "put 2"]);
});

test("a delete does not pass an earlier put", async () => {
  const load = (path) => import(new URL(path, import.meta.resolve("@almanacdb/client")));
  const { kindOf } = await load("transport/admission.js");
  const { KV } = await load("gen/almanac/v1/kv_pb.js");
  const put = kindOf(KV.method.put, { keyspace: "a" });
  assert.equal(kindOf(KV.method.delete, { keyspace: "a" }), put);
  assert.equal(kindOf(KV.method.txn, { keyspace: "a" }), put);
  assert.notEqual(kindOf(KV.method.put, { keyspace: "b" }), put);
});
