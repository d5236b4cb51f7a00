/** A binary message, or a line of JSON. */
export type Part = Uint8Array | string;

const lengthBytes = 4;
/** This bit of a length marks a stream's last frame, which contains a line of JSON. */
const lastFrameBit = 2 ** 31;

/** Splits a byte stream into frames, each of which follows its length as a big-endian number. */
export class FrameReader {
  #chunks: Buffer[] = [];
  /** The number of bytes without which no frame can be complete. */
  #missing = lengthBytes;

  /** Returns the frames that a chunk completes. */
  push(chunk: Buffer): Part[] {
    this.#chunks.push(chunk);
    this.#missing -= chunk.length;
    if (this.#missing > 0) return [];
    const parts: Part[] = [];
    let rest = Buffer.concat(this.#chunks);
    for (;;) {
      const prefix = rest.length < lengthBytes ? 0 : rest.readUInt32BE();
      const end = lengthBytes + (prefix % lastFrameBit);
      this.#missing = end - rest.length;
      if (this.#missing > 0) break;
      const frame = rest.subarray(lengthBytes, end);
      parts.push(prefix < lastFrameBit ? new Uint8Array(frame) : frame.toString().trim());
      rest = rest.subarray(end);
    }
    this.#chunks = [rest];
    return parts;
  }
}

/** Splits a byte stream into lines, which a node of 0.5.0 sends instead of frames. */
export class LineReader {
  readonly #decoder = new TextDecoder();
  #partial = "";

  /** Returns the lines that a chunk completes, except for blank ones. */
  push(chunk: Buffer): Part[] {
    const lines = this.#decoder.decode(chunk, { stream: true }).split("\n");
    lines[0] = this.#partial + lines[0];
    this.#partial = lines.pop() ?? "";
    return lines.filter((line) => line.trim());
  }
}
