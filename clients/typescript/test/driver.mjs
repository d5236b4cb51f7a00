// The programs of the scenarios in internal/test/clients, whose README describes them.
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Almanac } from "@almanacdb/client";
import { declareInterpreter } from "./interpreter.mjs";

const settings = JSON.parse(process.argv[3]);
const { name, endpoints, user, password, ca, cert, key, crashAt, timeoutMs } = settings;
const pem = (path) => path && readFileSync(path);
const tls = ca && { ca: pem(ca), cert: pem(cert), key: pem(key) };
const almanac = new Almanac({ endpoints, user, password, tls, timeout: timeoutMs || "60s" });

const terminated = new AbortController();
process.on("SIGTERM", () => terminated.abort());

const concurrently = (count, caller) => Promise.all(Array.from({ length: count }, (_, i) => caller(i)));

async function add(tx, key, amount) {
  tx.put(key, ((await tx.get(key))?.json() ?? 0) + amount);
}

function untilTerminated(worker) {
  terminated.signal.addEventListener("abort", () => worker.stop());
  return worker.done;
}

function pass(point) {
  if (point !== crashAt) return;
  console.log("crash", point);
  process.kill(process.pid, "SIGKILL");
}

async function runWorkflow(job) {
  pass("start");
  const value = await job.step("draw", () => {
    pass("in step");
    return String(Math.random());
  });
  console.log("value", value);
  pass("after step");
  await job.transaction("charge", async (tx) => {
    await add(tx, `${name}/charges`, 1);
    pass("in transaction");
  });
  pass("after transaction");
  job.progress(1);
  pass("after progress");
  return value;
}

function declareTasks() {
  const queue = almanac.queue(name);
  const double = queue.task("double", (_job, n) => 2 * n);
  const sum = queue.workflow("sum", async (flow, numbers) => {
    const calls = numbers.map((n) => [n]);
    return (await flow.runAll("parts", double, calls)).reduce((total, { value }) => total + value, 0);
  });
  const greet = queue.workflow("greet", async (flow) => `hello ${(await flow.receive("name")).value}`);
  const decline = () => Promise.reject(new Error("declined"));
  const fail = queue.task("fail", (job) => job.step("charge", decline), { attempts: 2 });
  queue.task("tick", () => {}, { cron: "0 0 1 1 *", timeZone: "Europe/Berlin", overlap: false });
  return { queue, double, sum, greet, fail };
}

const programs = {
  writes: () =>
    concurrently(8, async (caller) => {
      for (let i = caller; i < 40; i += 8) {
        await almanac.put(`${name}/put/${i}`, "x");
        await almanac.put(`${name}/absent/${i}`, "x", { ifAbsent: true });
        await almanac.put(`${name}/gone/${i}`, "x");
        if (!(await almanac.delete(`${name}/gone/${i}`))) throw new Error(`the delete did not find key ${i}`);
        await almanac.publish(name, i);
        await almanac.transaction(async (tx) => {
          await tx.get("settings");
          await add(tx, `${name}/counter`, 1);
          tx.publish(name, "tx");
        });
      }
    }),

  transfers: () =>
    concurrently(4, async (caller) => {
      while (!terminated.signal.aborted) {
        const from = Math.floor(Math.random() * 10);
        const to = (from + 1 + Math.floor(Math.random() * 9)) % 10;
        await almanac.transaction((tx) =>
          Promise.all([
            add(tx, `${name}/${from}`, -1),
            add(tx, `${name}/${to}`, 1),
            add(tx, `${name}/count/${caller}`, 1),
          ]),
        );
        console.log("committed");
      }
    }),

  work() {
    const handler = async (job) => {
      console.log("start", job.id);
      await sleep(job.json());
      console.log(job.signal.aborted ? "lost" : "done", job.id);
    };
    return untilTerminated(almanac.work(name, "workers", handler, { concurrency: 10 }));
  },

  "work-in-transaction"() {
    const handler = (job, tx) => add(tx, `${name}/${job.id}`, 1);
    return untilTerminated(almanac.workInTransaction(name, "workers", handler, { concurrency: 10 }));
  },

  async workflow() {
    await almanac.publish(name, "", { id: "parent" });
    await almanac.sendSignal(name, { id: "parent" }, "approved", "yes");
    const worker = almanac.work(name, "workers", runWorkflow, { results: true });
    console.log("result", await almanac.result(name, "workers", { id: "parent" }));
    await worker.stop();
  },

  serve() {
    const { queue } = declareTasks();
    console.log("serving");
    return untilTerminated(almanac.serve([queue], { concurrency: 10 }));
  },

  async enqueue() {
    const { double, sum, greet, fail } = declareTasks();
    const print = async (label, ...handles) => {
      const outcomes = await Promise.all(
        handles.map((handle) => handle.result().catch((error) => error.status ?? error)),
      );
      console.log(`got ${label} ${outcomes.join(" ")}`);
    };
    const named = double.using({ id: "a/b c" });
    const handles = [await named.enqueue(21), await named.enqueue(0)];
    for (const handle of handles) console.log(`got handle ${handle} ${handle.duplicate}`);
    await print("double", handles[1]);
    await print("all", ...(await double.enqueueMany([[1], [2], [3]])));
    await print("sum", await sum.enqueue([1, 2, 3]));
    const greeting = await greet.enqueue();
    await greeting.sendSignal("name", "Ada");
    await print("greet", greeting);
    await print("fail", await fail.using({ id: "fail" }).enqueue());
    const delayed = await double.using({ delay: "1h" }).enqueue(1);
    await delayed.cancel();
    await print("cancel", delayed);
  },

  priorities() {
    const nap = (job, ms) => {
      console.log("start", job.id);
      return sleep(ms);
    };
    const queues = [almanac.queue(name), almanac.queue(`${name}-low`)];
    for (const queue of queues) queue.task("nap", nap);
    return untilTerminated(almanac.serve(queues));
  },

  interpret() {
    const queue = almanac.queue(name);
    declareInterpreter(queue, settings);
    return untilTerminated(almanac.serve([queue], { concurrency: 10 }));
  },

  async mirror() {
    const span = { prefix: `${name}/in/` };
    const copy = ({ keyBytes, value, revision, deleted }) => {
      const target = Buffer.concat([Buffer.from(`${name}/out/`), keyBytes.subarray(span.prefix.length)]);
      return deleted
        ? almanac.delete(target)
        : almanac.put(target, Buffer.concat([Buffer.from(`${revision}:`), value]));
    };
    const revision = await almanac.revision();
    for await (const entry of almanac.scan(span, { revision })) await copy(entry);
    console.log("watching");
    try {
      const options = { fromRevision: revision + 1n, signal: terminated.signal };
      for await (const change of almanac.watch(span, options)) await copy(change);
    } catch (error) {
      if (error.reason !== "cancelled") throw error;
    }
  },
};

await programs[process.argv[2]]();
await almanac.close();
