const warned = new Set<string>();
/** Bounds the memory, because a message can contain names that the application has chosen. */
const maxWarnings = 1000;

/** Reports a mistake that earlier releases accepted, and that therefore must not throw. */
export function warnOnce(message: string): void {
  if (warned.has(message) || warned.size >= maxWarnings) return;
  warned.add(message);
  process.emitWarning(message, "AlmanacWarning");
}
