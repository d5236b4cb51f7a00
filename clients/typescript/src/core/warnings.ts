const warned = new Set<string>();
/** Bounds the memory, because a message can contain names that the application has chosen. */
const maxWarnings = 1000;

/**
 * Reports a mistake that earlier releases accepted, and that therefore must not throw. Messages
 * with the same cause count as one.
 */
export function warnOnce(message: string, cause = message): void {
  if (warned.has(cause) || warned.size >= maxWarnings) return;
  warned.add(cause);
  process.emitWarning(message, "AlmanacWarning");
}
