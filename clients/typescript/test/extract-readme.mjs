// Joins the examples of the README and of the guides into programs, for the type check and for
// readme.test.mjs.
import { readFileSync, writeFileSync } from "node:fs";

/** The functions and values of the reader's application. */
const prologue = `
async function sendMail(_to: string, _signal: AbortSignal): Promise<Response> { return new Response(); }
async function createAccount(_email: string, _key: string): Promise<{ id: number }> { return { id: 17 }; }
const service = async (..._args: unknown[]): Promise<string> => "done";
const deleteAccount = service, renderInvoice = service, sendInvoice = service, sendDigest = service;
const charge = service, ship = service, refund = service, answer = service, sendReceipt = service;
const unguardedFrom = new Date(0), unguardedUntil = new Date(0);
`;
const connect = `
import { Almanac } from "@almanacdb/client";
const almanac = new Almanac({ endpoints: ["localhost:7402"] });
`;

function examples(page) {
  return [...readFileSync(page, "utf8").matchAll(/^```ts\n(.*?)^```/gms)].map(([, code], i) => {
    const isFragment = code.includes("flow.") && !code.includes(".workflow(");
    if (!isFragment) return code;
    return `orders.workflow("fragment ${i}", async (flow, id: string, month: number) => { ${code} });`;
  });
}

function writeProgram(name, parts) {
  const program = [prologue, ...parts, "await almanac.close();\n"].join("\n");
  writeFileSync(name, program.replaceAll('"localhost:7402"', 'process.argv[2] ?? ""'));
}

const guides = (...names) => names.flatMap((name) => examples(`guides/${name}.md`));

writeProgram("readme.ts", examples("README.md"));
writeProgram("tasks.ts", guides("tasks", "bad-jobs", "flow-control"));
writeProgram("workflows.ts", [connect, ...guides("workflows", "testing")]);
