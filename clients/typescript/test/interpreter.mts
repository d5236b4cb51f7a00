// A workflow that interprets the programs of internal/test/clients/program, which describes their statements.
import { createHash } from "node:crypto";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Cancelled, type Flow, type Queue, StepError, type Transaction, type Workflow } from "@almanacdb/client";

const ignoringFor = 10_000;
const timeLimit = "time limit";

interface Statement {
  op: string;
  name: string;
  body: Statement[];
  fails?: number;
  attempts?: number;
  cleanup?: boolean;
  hangs?: "heeding" | "ignoring";
  ms?: number;
  signals: string[];
  times?: number;
}

interface Job {
  path: string;
  main: Statement;
  seen?: string;
}

interface Settings {
  name: string;
  effects: string;
  deploy: string;
  attempts?: number;
}

export function declareInterpreter(queue: Queue, settings: Settings): void {
  const workflow = queue.workflow<[Job], string>("program", { attempts: settings.attempts ?? 5 });
  workflow.implement(async (flow, job) => {
    const interpreter = new Interpreter(settings, workflow, flow, job.path, job.seen ?? "");
    const { main } = job;
    await interpreter.run(main, "");
    const { seen } = interpreter;
    if (main.op !== "restart" || !main.times) return seen;
    return flow.restart({ path: `${job.path}/next`, main: { ...main, times: main.times - 1 }, seen });
  });
}

/** Waits for all promises, and then throws a cancel, or else the first listed error. */
async function settle<T>(promises: Promise<T>[]): Promise<T[]> {
  for (const outcome of await Promise.allSettled(promises)) {
    if (outcome.status === "rejected" && outcome.reason instanceof Cancelled) throw outcome.reason;
  }
  return Promise.all(promises);
}

function join(...thrown: unknown[]): AggregateError {
  const errors = thrown.flatMap((error) => (error instanceof AggregateError ? error.errors : [error]));
  return new AggregateError(errors, errors.join("; "));
}

/** One run of the workflow's function. */
class Interpreter {
  constructor(
    private readonly settings: Settings,
    private readonly workflow: Workflow<[Job], string>,
    private readonly flow: Flow,
    private readonly path: string,
    public seen: string,
  ) {}

  async run(s: Statement, suffix: string): Promise<unknown> {
    const run = (part: Statement) => this.run(part, suffix);
    switch (s.op) {
      case "sequence":
        for (const part of s.body) await run(part);
        return;
      case "loop":
        for (let i = 0; i < (s.times ?? 0); i++) await this.run(s.body[0], `${suffix}-${i}`);
        return;
      case "if":
        return run(s.body[this.seen < "8" ? 0 : 1]);
      case "catch":
      case "saga":
        try {
          await run(s.body[0]);
        } catch (error) {
          await run(s.body[1]);
          if (s.op === "saga") throw error;
        }
        return;
      case "joined":
        try {
          return await run(s.body[0]);
        } catch (error) {
          try {
            await run(s.body[1]);
          } catch (second) {
            throw join(error, second);
          }
          throw error;
        }
      case "restart":
        return run(s.body[0]);
      case "finally":
        try {
          return await run(s.body[0]);
        } finally {
          await run(s.body[1]);
        }
      case "added": {
        const { deploy } = this.settings;
        if (deploy === "unguarded" || (deploy === "guarded" && this.flow.changed(s.name))) await run(s.body[0]);
        return;
      }
      case "join":
        return Promise.all(s.body.map(run));
      case "settle":
        return settle(s.body.map(run));
      case "race":
        return Promise.race(s.body.map(run));
    }
    try {
      this.see(await this.call(s, suffix));
    } catch (error) {
      if (error instanceof StepError) this.see(error.message.includes(timeLimit) ? timeLimit : error.message);
      else if (!(error instanceof Cancelled)) console.log("unexpected", this.path, String(error));
      throw error;
    }
  }

  private see(result: string): void {
    this.seen = `${createHash("sha256").update(this.seen).digest("hex").slice(0, 8)}:${result}`;
  }

  private async call(s: Statement, suffix: string): Promise<string> {
    const { flow } = this;
    const name = s.name + suffix;
    const options = { attempts: s.attempts, cancellable: !s.cleanup, timeout: s.ms };
    switch (s.op) {
      case "step":
        return flow.step(name, this.effect(s, name), options);
      case "transaction":
        return flow.transaction(name, this.transaction(s, name), options);
      case "sleep":
        await flow.sleep(name, s.ms ?? 0);
        return name;
      case "receive": {
        const signal = await (s.ms ? flow.receive(s.signals, { timeout: s.ms }) : flow.receive(s.signals));
        return signal ? `${signal.name}=${signal.value ?? ""}` : "timeout";
      }
      case "children": {
        const calls = s.body.map((main, i): [Job] => [{ path: `${this.path}/${name}/${i}`, main }]);
        const children = await flow.runAll(name, this.workflow, calls);
        return children.map((child) => (child.status === "fulfilled" ? child.value : "failed")).join();
      }
      case "all":
        return (await settle(s.body.map((step) => this.call(step, suffix)))).join();
    }
    throw new Error(`unknown statement ${s.op}`);
  }

  /** Returns the function of a step. It reports its run to the test, which counts the runs. */
  private effect(s: Statement, name: string): (key: string) => Promise<string> {
    const input = this.seen;
    return async (key) => {
      const query = new URLSearchParams({ id: this.flow.id, job: this.path, step: name, input, key });
      const response = await fetch(`${this.settings.effects}?${query}`);
      if (Number(await response.text()) <= (s.fails ?? 0)) throw new Error(`${name} failed`);
      if (s.hangs === "ignoring") await sleep(ignoringFor, undefined, { ref: false });
      if (s.hangs === "heeding") {
        const { signal } = this.flow;
        if (!signal.aborted) await once(signal, "abort");
        throw signal.reason;
      }
      return name;
    };
  }

  private transaction(s: Statement, name: string): (tx: Transaction) => Promise<string> {
    const effect = this.effect(s, name);
    const key = `${this.settings.name}/${this.path}:${name}`;
    return async (tx) => {
      // The time limit could end a read, and so prevent the effect.
      const entry = s.hangs ? undefined : await tx.get(key);
      tx.put(key, Number(entry?.text() ?? 0) + 1);
      return effect("");
    };
  }
}
