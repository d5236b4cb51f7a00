// The programs of the scenarios in internal/test/clients, whose README describes them.
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Almanac } from "@almanacdb/client";

const { name, endpoints, user, password, ca, cert, key, crashAt } = JSON.parse(process.argv[3]);
const pem = (path) => path && readFileSync(path);
const tls = ca && { ca: pem(ca), cert: pem(cert), key: pem(key) };
const almanac = new Almanac({ endpoints, user, password, tls, timeout: "60s" });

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
  if (job.id !== "parent") return "child";
  pass("start");
  const value = await job.step("draw", () => {
    pass("in step");
    return String(Math.random());
  });
  console.log("value", value);
  pass("after step");
  await job.sleep("nap", 50);
  pass("after sleep");
  const reply = await job.waitFor("approved");
  pass("after wait");
  await job.transaction("charge", async (tx) => {
    await add(tx, `${name}/charges`, 1);
    pass("in transaction");
  });
  pass("after transaction");
  const [child] = await job.runAll("children", name, "workers", [{ payload: "" }]);
  pass("after children");
  job.progress(1);
  pass("after progress");
  return `${value} ${reply} ${child.value}`;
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
