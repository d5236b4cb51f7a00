// Writes TypeScript that compiles only if the package still has the public API of a release.
//
// Usage: write-api-check.mjs RELEASED_DIST CURRENT_DIST OUTPUT
import { cpSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";

const [released, current, output] = process.argv.slice(2);

/** Arguments for the generic types whose parameters have no defaults. */
const typeArguments = { Stored: "<{ at: Date }>", TaskHandler: "<[], void>" };

/** Copies declarations in a form in which the compiler compares two copies by their structure. */
function copyDeclarations(from, to) {
  cpSync(from, to, { recursive: true });
  for (const name of readdirSync(to, { recursive: true }).filter((file) => file.endsWith(".d.ts"))) {
    const path = join(to, name);
    writeFileSync(path, readFileSync(path, "utf8").replace(/^ *(#private;|private .*;)$/gm, ""));
  }
}

/** Returns the names of the types and classes that a module exports. */
function exportedTypes(declarations) {
  const lists = declarations.match(/^export (type )?\{[^}]*\}|^export (declare class|interface|type) \w+/gm);
  return lists.flatMap((list) => list.match(/\b[A-Z]\w*/g) ?? []);
}

copyDeclarations(released, join(output, "released"));
copyDeclarations(current, join(output, "current"));
for (const module of ["index", "testing"]) {
  const lines = [
    `import type * as Released from "./released/${module}.js";`,
    `import * as Current from "./current/${module}.js";`,
    "export const values: typeof Released = Current;",
  ];
  // The assignment above would still compile without an optional field.
  for (const name of exportedTypes(readFileSync(join(released, `${module}.d.ts`), "utf8"))) {
    const type = name + (typeArguments[name] ?? "");
    lines.push(`export const fieldsOf${name} = (key: keyof Released.${type}): keyof Current.${type} => key;`);
  }
  writeFileSync(join(output, `${module}.ts`), lines.join("\n"));
}
