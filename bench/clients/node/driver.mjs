// Usage: node driver.mjs almanac|bullmq HOST:PORT schedule|process|lateness SECONDS
//
// Runs one phase of the benchmark against fresh servers, and prints its result as JSON.
import { setTimeout as sleep } from "node:timers/promises";

const [system, address, phase] = process.argv.slice(2);
const seconds = Number(process.argv[5]);
const concurrency = 100;

/** Each system has the same four operations. `work` returns a function that stops the worker. */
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
};

const since = (start) => (performance.now() - start) / 1000;

async function until(condition) {
  while (!condition()) await sleep(2);
}

const phases = {
  async schedule(queue) {
    const start = performance.now();
    let jobs = 0;
    const caller = async () => {
      while (since(start) < seconds) await queue.add({ n: jobs++ }, 3_600_000);
    };
    await Promise.all(Array.from({ length: 64 }, caller));
    return { jobs, seconds: since(start) };
  },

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
