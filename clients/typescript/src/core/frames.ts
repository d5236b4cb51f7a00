// V8 prints each frame of a stack as a line, which is indented further inside a cause.

const frame = /^ {4,}at /;

/** It is undefined in a bundle, where the client shares its file with the application. */
const clientFolder = /([^\n(]+[\\/])core[\\/]frames\.js:\d/.exec(`${new Error().stack}`)?.[1]?.replace(frame, "");

/** Removes the client's own frames from a printed error. The last frame stays, because properties follow it. */
export function withoutClientFrames(text: string): string {
  if (clientFolder === undefined) return text;
  const lines = text.split("\n");
  const isRemovable = (line: string, i: number): boolean =>
    frame.test(line) && line.includes(clientFolder) && frame.test(lines[i + 1] ?? "");
  return lines.filter((line, i) => !isRemovable(line, i)).join("\n");
}

/** Returns an object whose `stack` starts at the caller of a running function. V8 prints it only on demand. */
export function captureCaller(callee: (...args: never[]) => unknown): object {
  const site = {};
  Error.captureStackTrace(site, callee);
  return site;
}
