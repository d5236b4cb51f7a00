// Usage: node driver.mjs almanac|bullmq|pg-boss HOST:PORT PHASE SECONDS
//
// Runs one phase of the benchmark against fresh servers, and prints its result as JSON. compare.py
// describes the phases.
import { setTimeout as sleep } from "node:timers/promises";

const [system, address, phase] = process.argv.slice(2);
const seconds = Number(process.argv[5]);
const concurrency = 100;

/** Each system has the operations of its phases. `work` returns a function that stops the worker. */
const systems = {
  async almanac() {
    const { Almanac } = await import("@almanacdb/client");
    const almanac = new Almanac({ endpoints: [address] });
    await almanac.createTopic("bench");
    await almanac.createGroup("bench", "workers");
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
      close: () => almanac.close(),
    };
  },

  async bullmq() {
    const { Queue, Worker } = await import("bullmq");
    const [host, port] = address.split(":");
    const connection = { host, port: Number(port) };
    const queue = new Queue("bench", { connection, defaultJobOptions: { removeOnComplete: true } });
    await queue.waitUntilReady();
    return {
      add: (data, delay) => queue.add("job", data, { delay }),
      addBulk: (payloads) => queue.addBulk(payloads.map((data) => ({ name: "job", data }))),
      work(handler) {
        const worker = new Worker("bench", async (job) => handler(job.data), { connection, concurrency });
        return () => worker.close();
      },
      close: () => queue.close(),
    };
  },

  async "pg-boss"() {
    const [{ default: PgBoss }, { default: pg }] = await Promise.all([import("pg-boss"), import("pg")]);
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
};

const since = (start) => (performance.now() - start) / 1000;

async function until(condition) {
  while (!condition()) await sleep(2);
}

/** Calls a function from 64 callers. The first second only warms up the compiler and the connections. */
async function callConcurrently(call) {
  let n = 0;
  const run = async (duration) => {
    const [start, before] = [performance.now(), n];
    const caller = async () => {
      while (since(start) < duration) await call(n++);
    };
    await Promise.all(Array.from({ length: 64 }, caller));
    return { jobs: n - before, seconds: since(start) };
  };
  await run(1);
  return run(seconds);
}

const phases = {
  schedule: (queue) => callConcurrently((n) => queue.add({ n }, 3_600_000)),
  publish: (queue) => callConcurrently(queue.publish),
  put: (queue) => callConcurrently(queue.put),
  transaction: (queue) => callConcurrently(queue.transaction),
  "process-in-transaction": (queue) => phases.process({ ...queue, work: queue.workInTransaction }),

  async process(queue) {
    const total = Math.ceil(10 * seconds) * 1000;
    for (let n = 0; n < total; n += 1000) await queue.addBulk(Array.from({ length: 1000 }, (_, i) => ({ n: n + i })));
    let start;
    let jobs = 0;
    const stop = queue.work(() => {
      start ??= performance.now();
      jobs++;
    });
    await until(() => jobs >= total || since(start) >= seconds);
    await stop();
    return { jobs, seconds: since(start) };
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
