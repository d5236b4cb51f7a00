import { type DescField, type DescMessage, getOption, type Message } from "@bufbuild/protobuf";
import { isReflectMessage, type ReflectMessage, reflect } from "@bufbuild/protobuf/reflect";
import { AlmanacError } from "../core/errors.js";
import { level as levelOption } from "../gen/almanac/v1/level_pb.js";

/** Every call needs this feature level, which the release `requiredRelease` has introduced. */
export const requiredLevel = 9;
const requiredRelease = "0.5.0";

export function clusterTooOld(level: number): AlmanacError {
  const message = `this client needs feature level ${requiredLevel}, but the cluster has level ${level}`;
  const remedy = `upgrade all nodes to ${requiredRelease}, and run \`almanac cluster finalize\``;
  return new AlmanacError("unimplemented", message, { remedy });
}

/** Something that needs a higher level than every call does. */
export interface Requirement {
  /** Its name in an error. */
  readonly feature: string;
  readonly level: number;
}

export function featureTooNew({ feature, level }: Requirement, clusterLevel: number): AlmanacError {
  const message = `${feature} needs feature level ${level}, but the cluster has level ${clusterLevel}`;
  const remedy = "upgrade all nodes, and run `almanac cluster finalize`";
  return new AlmanacError("unimplemented", message, { remedy });
}

function levelOf(field: DescField): number {
  return getOption(field, levelOption);
}

/**
 * Returns the fields that a request sets, and that a node of the required level would silently
 * ignore.
 */
export function newerFields(schema: DescMessage, request: Message): Requirement[] {
  if (!canHaveNewerFields(schema)) return [];
  const fields = [...setFields(reflect(schema, request))].filter(isNewer);
  return fields.map((field) => ({ feature: `the field ${field.parent.name}.${field.name}`, level: levelOf(field) }));
}

function isNewer(field: DescField): boolean {
  return levelOf(field) > requiredLevel;
}

const checkedSchemas = new WeakMap<DescMessage, boolean>();

/** Spares most requests the walk through their fields. */
function canHaveNewerFields(schema: DescMessage): boolean {
  const known = checkedSchemas.get(schema);
  if (known !== undefined) return known;
  const reachable = new Set([schema]); // Messages can be recursive.
  for (const { fields } of reachable) {
    for (const { message } of fields) {
      if (message) reachable.add(message);
    }
  }
  const found = [...reachable].some(({ fields }) => fields.some(isNewer));
  checkedSchemas.set(schema, found);
  return found;
}

function* setFields(message: ReflectMessage): Generator<DescField> {
  for (const field of message.fields) {
    if (!message.isSet(field)) continue;
    yield field;
    for (const value of valuesOf(message, field)) {
      if (isReflectMessage(value)) yield* setFields(value);
    }
  }
}

function valuesOf(message: ReflectMessage, field: DescField): Iterable<unknown> {
  if (field.fieldKind === "list") return message.get(field);
  if (field.fieldKind === "map") return message.get(field).values();
  return [message.get(field)];
}
