// A workflow that interprets the programs of internal/test/clients/program, which describes their statements.
import { createHash } from "node:crypto";
import { Cancelled, type Flow, type Queue, StepError, type Transaction, type Workflow } from "@almanacdb/client";

interface Statement {
  op: string;
  name: string;
  body: Statement[];
  fails?: number;
  attempts?: number;
  cleanup?: boolean;
  ms?: number;
  signals: string[];
  times: number;
}

interface Job {
  path: string;
  main: Statement;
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
    const interpreter = new Interpreter(settings, workflow, flow, job.path);
    await interpreter.run(job.main, "");
    return interpreter.seen;
  });
}

/** Waits for all promises, and then throws a cancel, or else the first listed error. */
async function settle<T>(promises: Promise<T>[]): Promise<T[]> {
  for (const outcome of await Promise.allSettled(promises)) {
    if (outcome.status === "rejected" && outcome.reason instanceof Cancelled) throw outcome.reason;
  }
  return Promise.all(promises);
}

/** One run of the workflow's function. */
class Interpreter {
  seen = "";

  constructor(
    private readonly settings: Settings,
    private readonly workflow: Workflow<[Job], string>,
    private readonly flow: Flow,
    private readonly path: string,
  ) {}

  async run(s: Statement, suffix: string): Promise<unknown> {
    const run = (part: Statement) => this.run(part, suffix);
    switch (s.op) {
      case "sequence":
        for (const part of s.body) await run(part);
        return;
      case "loop":
        for (let i = 0; i < s.times; i++) await this.run(s.body[0], `${suffix}-${i}`);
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
      if (error instanceof StepError) this.see(error.message);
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
    const options = { attempts: s.attempts, cancellable: !s.cleanup };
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
      const query = new URLSearchParams({ job: this.path, step: name, input, key });
      const response = await fetch(`${this.settings.effects}?${query}`);
      if (Number(await response.text()) <= (s.fails ?? 0)) throw new Error(`${name} failed`);
      return name;
    };
  }

  private transaction(s: Statement, name: string): (tx: Transaction) => Promise<string> {
    const effect = this.effect(s, name);
    const key = `${this.settings.name}/${this.path}:${name}`;
    return async (tx) => {
      tx.put(key, Number((await tx.get(key))?.text() ?? 0) + 1);
      return effect("");
    };
  }
}
