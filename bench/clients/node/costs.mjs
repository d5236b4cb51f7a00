// Usage: node costs.mjs SYSTEM ADDRESS PHASE SIZE
//
// Runs one phase of the table of costs for BullMQ or the TypeScript client. See costs.py.
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

const [system, address, phase] = process.argv.slice(2);
const size = Number(process.argv[5]);
const numbers = Array.from({ length: size }, (_, n) => n);
const value = "x".repeat(100);
const concurrency = 100;
const reads = 10;
const counts = 50;

/** Measures the work, which returns the fields of the result. */
async function measureOnce(work) {
  console.log("ready");
  await once(process.stdin, "data");
  console.log(JSON.stringify(await work()));
  await once(process.stdin, "end");
}

/** Does the work once to warm up, and then for the measured rounds. */
async function measure(items, work, rounds = 1) {
  await work();
  await measureOnce(async () => {
    for (let round = 0; round < rounds; round++) await work();
    return { items: items * rounds };
  });
}

function checkSize(found) {
  if (found !== size) throw new Error(`found ${found} of ${size} items`);
}

function measureReads(read) {
  const readAll = async () => {
    let found = 0;
    for await (const _ of read()) {
      found++;
      if (phase === "watch" && found === size) break;
    }
    checkSize(found);
  };
  return measure(size, readAll, reads);
}

const measureCounts = (count) => measure(1, async () => checkSize(await count()), counts);

async function measureRetry({ countDead, stopWorker, retry }) {
  while ((await countDead()) < size) await sleep(100);
  await stopWorker();
  await measureOnce(async () => {
    await retry();
    return { items: size };
  });
}

async function inBatches(add) {
  for (let n = 0; n < size; n += 1000) await add(numbers.slice(n, n + 1000));
}

/** Each system returns its phases. */
const systems = {
  async almanac() {
    const { Almanac, GiveUp } = await import("@almanacdb/client");
    const { Groups } = await import("@almanacdb/client/api/groups");
    const almanac = new Almanac({ endpoints: [address] });
    const queue = almanac.queue("jobs");
    const task = queue.task("job", () => {
      throw new GiveUp("it always fails");
    });
    const serve = () => almanac.serve([queue], { concurrency, onError() {} });
    const addJobs = () => inBatches((batch) => task.enqueueMany(batch.map((n) => [n])));
    const putKeys = () =>
      almanac.transaction((tx) => {
        for (const n of numbers) tx.put(`keys/${n}`, value);
      });
    const runSteps = (sleeps) => {
      const workflow = queue.workflow("run", async (flow) => {
        for (const n of numbers) {
          await flow.step(`step-${n}`, () => value);
          if (sleeps) await flow.sleep(`sleep-${n}`, 30);
        }
      });
      serve();
      return measure(size, async () => (await workflow.enqueue()).result());
    };
    return {
      async scan() {
        await putKeys();
        await measureReads(() => almanac.scan({ prefix: "keys/" }));
      },
      async list() {
        const events = numbers.map(() => ({ payload: value, delay: "1h" }));
        await almanac.publishMany("bench", events);
        await measureReads(() => almanac.listEvents("bench"));
      },
      async watch() {
        const fromRevision = (await almanac.revision()) + 1n;
        await putKeys();
        await measureReads(() => almanac.watch({ prefix: "keys/" }, { fromRevision }));
      },
      async count() {
        await addJobs();
        await measureCounts(() => queue.jobs.count({ state: "ready" }));
      },
      async describe() {
        await addJobs();
        await measure(1, () => almanac.call(Groups.method.describe, { topic: "jobs", group: "workers" }), counts);
      },
      step: () => runSteps(false),
      sleep: () => runSteps(true),
      async retry() {
        await addJobs();
        const worker = serve();
        await measureRetry({
          countDead: () => queue.jobs.count({ state: "dead" }),
          stopWorker: () => worker.stop(),
          retry: async () => checkSize((await queue.jobs.retry({ state: "dead" })).changed),
        });
      },
      async parent() {
        const child = queue.task("child", async (_job, duration) => {
          await sleep(duration);
          return Date.now();
        });
        const parent = queue.workflow("parent", async (flow, duration) => {
          const [ended] = await flow.runAll("children", child, [[duration]]);
          return Date.now() - ended.value;
        });
        serve();
        const durations = Array.from({ length: 8 }, (_, n) => size * (1 + n / 10));
        const delayOf = async (duration) => (await parent.enqueue(duration)).result();
        await measureOnce(async () => ({ delays_ms: await Promise.all(durations.map(delayOf)) }));
      },
    };
  },

  async bullmq() {
    const { Queue, UnrecoverableError, Worker } = await import("bullmq");
    const [host, port] = address.split(":");
    const connection = { host, port: Number(port) };
    const queue = new Queue("jobs", { connection });
    await inBatches((batch) => queue.addBulk(batch.map((data) => ({ name: "job", data }))));
    return {
      count: () => measureCounts(() => queue.getWaitingCount()),
      retry() {
        const fail = () => Promise.reject(new UnrecoverableError("it always fails"));
        const worker = new Worker("jobs", fail, { connection, concurrency });
        return measureRetry({
          countDead: () => queue.getFailedCount(),
          stopWorker: () => worker.close(),
          retry: () => queue.retryJobs(),
        });
      },
    };
  },
};

const phases = await systems[system]();
await phases[phase]();
process.exit(); // A worker may still be running.
