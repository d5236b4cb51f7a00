const lengthBytes = 4;

/** Splits a byte stream into messages, each of which follows its length as a big-endian number. */
export class FrameReader {
  readonly #receive: (frame: Uint8Array) => void;
  #chunks: Buffer[] = [];
  /** The number of bytes without which no frame can be complete. */
  #missing = lengthBytes;

  constructor(receive: (frame: Uint8Array) => void) {
    this.#receive = receive;
  }

  push(chunk: Buffer): void {
    this.#chunks.push(chunk);
    this.#missing -= chunk.length;
    if (this.#missing > 0) return;
    let rest = Buffer.concat(this.#chunks);
    for (;;) {
      const end = lengthBytes + (rest.length < lengthBytes ? 0 : rest.readUInt32BE());
      this.#missing = end - rest.length;
      if (this.#missing > 0) break;
      this.#receive(new Uint8Array(rest.subarray(lengthBytes, end)));
      rest = rest.subarray(end);
    }
    this.#chunks = [rest];
  }
}
