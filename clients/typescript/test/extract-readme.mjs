// Joins the README's examples into the program readme.ts, for the type check and for
// readme.test.mjs.
import { readFileSync, writeFileSync } from "node:fs";

const examples = [...readFileSync("README.md", "utf8").matchAll(/^```ts\n(.*?)^```/gms)].map(([, code]) => code);
const prologue = `
async function sendMail(_to: string, _signal: AbortSignal): Promise<Response> { return new Response(); }
async function createAccount(_email: string, _key: string): Promise<{ id: number }> { return { id: 17 }; }
`;
const epilogue = `await almanac.close();\n`;
const program = [prologue, ...examples, epilogue].join("\n");
writeFileSync("readme.ts", program.replaceAll('"localhost:7402"', 'process.argv[2] ?? ""'));
