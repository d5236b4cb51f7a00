// Usage: node driver.mjs SYSTEM ADDRESS PHASE SECONDS
//
// Runs one phase of the benchmark against fresh servers, and prints its result as JSON. compare.py
// describes the phases.
import { once } from "node:events";
import { request } from "node:http";
import { createServer } from "node:http2";
import { text } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

const [system, address, phase] = process.argv.slice(2);
const seconds = Number(process.argv[5]);
const concurrency = 100;

async function threeSteps(step, n) {
  const a = await step("a", async () => n + 1);
  const b = await step("b", async () => a + 1);
  return step("c", async () => b + 1);
}

/** Each system has the operations of its phases. `work` returns a function that stops the worker. */
const systems = {
  async almanac() {
    const { Almanac } = await import("@almanacdb/client");
    const almanac = new Almanac({ endpoints: [address] });
    await almanac.createTopic("bench");
    await almanac.createGroup("bench", "workers");
    const task = almanac.queue("bench", { retention: 0 }).task("job");
    return {
      add: (payload, delay) => almanac.publish("bench", payload, { delay }),
      addBulk: (payloads) =>
        almanac.publishMany(
          "bench",
          payloads.map((payload) => ({ payload })),
        ),
      work(handler) {
        const worker = almanac.work("bench", "workers", (job) => handler(job.json()), { concurrency });
        return () => worker.stop();
      },
      publish: (n) => almanac.publish("bench", { n }, { id: `job-${n}` }),
      put: (n) => almanac.put(`orders/${n}`, "open"),
      transaction: (n) =>
        almanac.transaction((tx) => {
          tx.put(`orders/${n}`, "open");
          tx.publish("bench", { n }, { id: `job-${n}` });
        }),
      workInTransaction(count) {
        const handler = async (job, tx) => {
          const key = `orders/${job.json().n}`;
          tx.put(key, `${(await tx.get(key))?.text()}, seen`);
          count();
        };
        const worker = almanac.workInTransaction("bench", "workers", handler, { concurrency });
        return () => worker.stop();
      },
      withResults: {
        addBulk: (payloads) =>
          almanac.publishMany(
            "bench",
            payloads.map((payload) => ({ payload, id: `job-${payload.n}` })),
          ),
        work(handler) {
          const worker = almanac.work("bench", "workers", (job) => handler(job.json()), { concurrency, results: true });
          return () => worker.stop();
        },
      },
      tasks: {
        enqueue: (n) => task.enqueue({ n }),
        addBulk: (payloads) => task.enqueueMany(payloads.map((payload) => [payload])),
        call: async (n) => (await task.enqueue({ n })).result(),
        work(handler, slots = concurrency) {
          task.implement((_job, payload) => handler(payload));
          const worker = almanac.serve([task.queue], { concurrency: slots });
          return () => worker.stop();
        },
      },
      serveSteps() {
        const handler = (job) => threeSteps((name, run) => job.step(name, run), job.json());
        almanac.work("bench", "workers", handler, { concurrency, results: true });
        return async (n) => almanac.result("bench", "workers", await almanac.publish("bench", n, { id: `run-${n}` }));
      },
      close: () => almanac.close(),
    };
  },

  async "almanac-workflow"() {
    const { Almanac } = await import("@almanacdb/client");
    const almanac = new Almanac({ endpoints: [address] });
    const queue = almanac.queue("bench", { retention: 0 });
    const workflow = queue.workflow("run");
    const serve = (run, slots = concurrency) => {
      workflow.implement(run);
      const worker = almanac.serve([queue], { concurrency: slots });
      return () => worker.stop();
    };
    return {
      serveSteps() {
        serve((flow, n) => threeSteps((name, run) => flow.step(name, run), n));
        return async (n) => (await workflow.enqueue(n)).result();
      },
      serve,
      workflow,
      close: () => almanac.close(),
    };
  },

  async bullmq() {
    const { Queue, QueueEvents, Worker } = await import("bullmq");
    const [host, port] = address.split(":");
    const connection = { host, port: Number(port) };
    const queue = new Queue("bench", { connection, defaultJobOptions: { removeOnComplete: true } });
    await queue.waitUntilReady();
    const work = (handler, slots = concurrency) => {
      const worker = new Worker("bench", async (job) => handler(job.data), { connection, concurrency: slots });
      return () => worker.close();
    };
    const opts = { removeOnComplete: false }; // A task keeps its result.
    let events;
    return {
      add: (data, delay) => queue.add("job", data, { delay }),
      addBulk: (payloads) => queue.addBulk(payloads.map((data) => ({ name: "job", data }))),
      work,
      tasks: {
        enqueue: (n) => queue.add("job", { n }, opts),
        addBulk: (payloads) => queue.addBulk(payloads.map((data) => ({ name: "job", data, opts }))),
        async call(n) {
          events ??= new QueueEvents("bench", { connection, lastEventId: "0" });
          return (await queue.add("job", { n }, opts)).waitUntilFinished(events);
        },
        work,
      },
      close: () => Promise.all([queue.close(), events?.close()]),
    };
  },

  async "pg-boss"() {
    const [{ PgBoss }, { default: pg }] = await Promise.all([import("pg-boss"), import("pg")]);
    const pool = new pg.Pool({ connectionString: `postgres://bench@${address}/postgres`, max: 20 });
    const through = (connection) => ({ db: { executeSql: (text, values) => connection.query(text, values) } });
    const boss = await new PgBoss(through(pool)).start();
    await boss.createQueue("bench");
    await pool.query("CREATE TABLE orders (id bigint PRIMARY KEY, state text)");
    const insert = (n) => ({ name: "insert", text: "INSERT INTO orders VALUES ($1, 'open')", values: [n] });
    return {
      publish: (n) => boss.send("bench", { n }),
      put: (n) => pool.query(insert(n)),
      async transaction(n) {
        const connection = await pool.connect();
        await connection.query("BEGIN");
        await connection.query(insert(n));
        await boss.send("bench", { n }, through(connection));
        await connection.query("COMMIT");
        connection.release();
      },
      close: () => boss.stop({ graceful: false }).then(() => pool.end()),
    };
  },

  async dbos() {
    const { DBOS } = await import("@dbos-inc/dbos-sdk");
    const step = (name, run) => DBOS.runStep(run, { name });
    const workflow = DBOS.registerWorkflow((n) => threeSteps(step, n), { name: "bench" });
    const systemDatabaseUrl = `postgres://bench@${address}/postgres?sslmode=disable`;
    DBOS.setConfig({
      name: "bench",
      systemDatabaseUrl,
      systemDatabasePoolSize: 20,
      logLevel: "error",
      enableOTLP: false,
    });
    await DBOS.launch();
    return { serveSteps: () => workflow, close: () => DBOS.shutdown() };
  },

  "restate-workflow": () => restate("workflow", (n) => `bench/run-${n}/run`),
  "restate-service": () => restate("service", () => "bench/run"),
};

async function restate(kind, pathOf) {
  process.env.RESTATE_LOGGING = "ERROR";
  const sdk = await import("@restatedev/restate-sdk");
  const [ingress, admin] = address.split(",");
  const handlers = { run: (context, n) => threeSteps((name, run) => context.run(name, run), n) };
  const server = createServer(sdk.createEndpointHandler({ services: [sdk[kind]({ name: "bench", handlers })] }));
  server.on("session", (session) => session.unref());
  await once(server.listen(0, "127.0.0.1"), "listening");
  await post(`http://${admin}/deployments`, { uri: `http://127.0.0.1:${server.address().port}` });
  return { serveSteps: () => (n) => post(`http://${ingress}/${pathOf(n)}`, n), close: () => server.close() };
}

/** It avoids fetch, whose overhead would count against the server. */
async function post(url, body) {
  const call = request(url, { method: "POST", headers: { "content-type": "application/json" } });
  const [response] = await once(call.end(JSON.stringify(body)), "response");
  const answer = await text(response);
  if (response.statusCode >= 300) throw new Error(`${url}: ${answer}`);
  return JSON.parse(answer);
}

const since = (start) => (performance.now() - start) / 1000;

async function until(condition) {
  while (!condition()) await sleep(2);
}

async function untilSuspended(handle) {
  while ((await handle.state()).status !== "snoozed") await sleep(20);
}

/** Calls a function in a loop. The first second only warms up the compiler and the connections. */
async function callConcurrently(call, callers = 64) {
  let n = 0;
  const run = async (duration) => {
    const [start, before] = [performance.now(), n];
    const caller = async () => {
      while (since(start) < duration) await call(n++);
    };
    await Promise.all(Array.from({ length: callers }, caller));
    return { jobs: n - before, seconds: since(start) };
  };
  await run(1);
  return run(seconds);
}

/** Starts the worker, and returns a function that awaits one run and checks its result. */
async function startRuns(queue) {
  const run = queue.serveSteps();
  // A new server may need seconds until all its partitions have leaders.
  await Promise.all(Array.from({ length: 100 }, (_, i) => run(-1 - i)));
  return async (n) => {
    const result = await run(n);
    if (result !== n + 3) throw new Error(`run ${n} has returned ${result}`);
  };
}

async function metric(name) {
  const response = await fetch(`http://${address}/metrics`);
  const lines = await response.text();
  return Number(lines.match(new RegExp(`^${name} (.*)`, "m"))[1]);
}

/** Measures the memory and CPU use of an idle Almanac node. */
async function idleUse(jobs) {
  await sleep(30_000); // Compactions finish in the meantime.
  const before = await metric("process_cpu_seconds_total");
  await sleep(1000 * seconds);
  const after = await metric("process_cpu_seconds_total");
  return { jobs, cores: (after - before) / seconds, bytes: await metric("process_resident_memory_bytes") };
}

const phases = {
  schedule: (queue) => callConcurrently((n) => queue.add({ n }, 3_600_000)),
  publish: (queue) => callConcurrently(queue.publish),
  put: (queue) => callConcurrently(queue.put),
  transaction: (queue) => callConcurrently(queue.transaction),
  "process-in-transaction": (queue) => phases.process({ ...queue, work: queue.workInTransaction }),
  enqueue: (queue) => callConcurrently(queue.tasks.enqueue),
  "process-with-results": (queue) => phases.process(queue.withResults, "done"),
  "process-tasks": (queue) => phases.process(queue.tasks, "done"),
  steps: async (queue) => callConcurrently(await startRuns(queue)),
  "lone-enqueue": (queue) => callConcurrently(queue.tasks.enqueue, 1),
  "one-slot": (queue) => phases.process(queue.tasks, "done", 1),
  "ten-slots": (queue) => phases.process(queue.tasks, "done", 10),

  "lone-result"({ tasks }) {
    const stop = tasks.work(() => "done", 10);
    return callConcurrently(tasks.call, 1).finally(stop);
  },

  async "single-run"(queue) {
    const run = await startRuns(queue);
    const latencies = [];
    const start = performance.now();
    for (let n = 0; since(start) < 1 + seconds; n++) {
      const began = performance.now();
      await run(n);
      if (since(start) > 1) latencies.push(performance.now() - began); // The first second warms up.
    }
    return { latency_ms: latencies };
  },

  async process(queue, result, slots) {
    const total = Math.ceil(10 * seconds) * 1000;
    for (let n = 0; n < total; n += 1000) await queue.addBulk(Array.from({ length: 1000 }, (_, i) => ({ n: n + i })));
    let start;
    let jobs = 0;
    const stop = queue.work(() => {
      start ??= performance.now();
      jobs++;
      return result;
    }, slots);
    await until(() => jobs >= total || since(start) >= seconds);
    await stop();
    return { jobs, seconds: since(start) };
  },

  async replay({ serve, workflow }) {
    let resumed;
    serve(async (flow, steps) => {
      for (let i = 0; i < steps; i++) await flow.step(`step-${i}`, () => i);
      for (;;) {
        await flow.receive("wake");
        resumed = performance.now();
      }
    });
    const measure = async (steps) => {
      const handle = await workflow.enqueue(steps);
      await untilSuspended(handle);
      const latencies = [];
      for (let i = 0; i < 15; i++) {
        const sent = performance.now();
        await handle.sendSignal("wake");
        await until(() => resumed > sent);
        await untilSuspended(handle);
        latencies.push(resumed - sent);
      }
      return { steps, latency_ms: latencies };
    };
    await measure(300); // This warms up the compiler.
    const results = [];
    for (const steps of [0, 100, 300, 900]) results.push(await measure(steps));
    return results;
  },

  async sleep({ serve, workflow }) {
    const total = 1_000_000;
    let jobs = 0;
    const stop = serve((flow) => {
      jobs++;
      return flow.sleep("rest", "30d");
    }, 1000);
    const empty = await idleUse(jobs);
    for (let n = 0; n < total; n += 1000) {
      await workflow.enqueueMany(Array.from({ length: 1000 }, (_, i) => [n + i]));
    }
    await until(() => jobs >= total);
    const full = await idleUse(jobs);
    await stop();
    return [empty, full];
  },

  async lateness(queue) {
    const total = Math.ceil(100 * seconds);
    const lateness = [];
    const stop = queue.work(({ due }) => void lateness.push(Date.now() - due));
    const start = performance.now();
    const added = [];
    for (let n = 0; n < total; n++) {
      await sleep(Math.max(start + 10 * n - performance.now(), 0));
      added.push(queue.add({ n, due: Date.now() + 1000 }, 1000));
    }
    await Promise.all(added);
    await until(() => lateness.length >= total);
    await stop();
    return { lateness_ms: lateness };
  },
};

const queue = await systems[system]();
console.log(JSON.stringify(await phases[phase](queue)));
await queue.close();
