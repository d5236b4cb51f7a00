const warned = new Set<string>();
/** Bounds the memory, because a message can contain names that the application has chosen. */
const maxWarnings = 1000;

/** Reports a condition that may need attention. A call that is certainly wrong must throw instead. */
export function warnOnce(message: string): void {
  if (warned.has(message) || warned.size >= maxWarnings) return;
  warned.add(message);
  process.emitWarning(message, "AlmanacWarning");
}
