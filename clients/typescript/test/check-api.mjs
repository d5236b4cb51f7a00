// Fails unless the package has the public API of a release, apart from the breaks that the
// changelog names.
//
// Usage: check-api.mjs RELEASED_PACKAGE CURRENT_PACKAGE CHANGELOG OUTPUT
//
// It writes TypeScript into OUTPUT that compiles only without such breaks, and runs tsc from the
// PATH.
import { spawnSync } from "node:child_process";
import { cpSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";

const [released, current, changelog, output] = process.argv.slice(2);
const { version } = JSON.parse(readFileSync(join(released, "package.json"), "utf8"));
const heading = `Upgrading from ${version}`;
const named = namesInSection(readFileSync(changelog, "utf8"));

/** Arguments for the generic types whose parameters have no defaults. */
const typeArguments = { Stored: "<{ at: Date }>", TaskHandler: "<[], void>" };

/** Returns the texts in backticks in the section for the release, including its subsections. */
function namesInSection(text) {
  const sections = text.split(/^#{1,3} /m);
  const section = sections.find((candidate) => candidate.startsWith(`${heading}\n`)) ?? "";
  return new Set(section.match(/`[^`\n]+`/g)?.map((span) => span.slice(1, -1)));
}

/**
 * The changelog names a member after its type or after a variable, as in `Job.sleep` or
 * `job.sleep`.
 */
function isNamedMember(type, member) {
  const variable = type[0].toLowerCase() + type.slice(1);
  return named.has(`${type}.${member}`) || named.has(`${variable}.${member}`);
}

/**
 * Matches a member in the compiler's layout. Its further lines are indented more, or close a
 * bracket.
 */
const memberPattern = /^ {4}(?:(?:static|readonly|get|set) )*(\w+)[?(<:].*\n(?: {4}[ })\]].*\n)*/gm;

/** Types refer to each other, so a break in one member would otherwise appear in most of them. */
function withoutNamedMembers(declaration) {
  const type = /\b(?:class|interface|type) (\w+)/.exec(declaration)?.[1];
  if (!type) return declaration;
  return declaration.replace(memberPattern, (text, member) => (isNamedMember(type, member) ? "" : text));
}

/** Copies declarations in a form in which the compiler compares two copies by their structure. */
function copyDeclarations(from, to) {
  cpSync(from, to, { recursive: true });
  for (const name of readdirSync(to, { recursive: true }).filter((file) => file.endsWith(".d.ts"))) {
    const path = join(to, name);
    const text = readFileSync(path, "utf8").replace(/^ *(#private;|private .*;)$/gm, "");
    const declarations = text.split(/^(?=[a-z])/m);
    writeFileSync(path, declarations.map(withoutNamedMembers).join(""));
  }
}

/** Returns the names of the types and classes that a module exports. */
function exportedTypes(declarations) {
  const lists = declarations.match(/^export (type )?\{[^}]*\}|^export (declare class|interface|type) \w+/gm);
  return lists.flatMap((list) => list.match(/\b[A-Z]\w*/g) ?? []);
}

/** Returns the path of the file that it has written. */
function writeComparison(module) {
  const omitted = ["never", ...[...named].map((name) => JSON.stringify(name))].join(" | ");
  const lines = [
    `import type * as Released from "./released/${module}.js";`,
    `import * as Current from "./current/${module}.js";`,
    `type Named = ${omitted};`,
    "export const values: Omit<typeof Released, Named> = Current;",
  ];
  // The assignment above would still compile without an optional field.
  for (const name of exportedTypes(readFileSync(join(released, "dist", `${module}.d.ts`), "utf8"))) {
    if (named.has(name)) continue;
    const type = name + (typeArguments[name] ?? "");
    lines.push(`export const fieldsOf${name} = (key: keyof Released.${type}): keyof Current.${type} => key;`);
  }
  const path = join(output, `${module}.ts`);
  writeFileSync(path, lines.join("\n"));
  return path;
}

copyDeclarations(join(released, "dist"), join(output, "released"));
copyDeclarations(join(current, "dist"), join(output, "current"));
const files = ["index", "testing"].map(writeComparison);
// Without their named members, the declarations themselves need not compile.
const flags =
  "--ignoreConfig --noEmit --skipLibCheck --strict --target es2022 --lib es2023 --module node16 --types node";
const { status, error } = spawnSync("tsc", [...flags.split(" "), ...files], { stdio: "inherit" });
if (error) throw error;
if (status !== 0) {
  console.error(
    `The API differs from ${version}. Undo each break, or name it in the changelog's section "${heading}".`,
  );
  console.error("Write an export as `Name`, and a member as `Type.member`.");
  process.exitCode = 1;
}
