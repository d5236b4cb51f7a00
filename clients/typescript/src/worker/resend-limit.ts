/** Smaller values cost less than the requests around them. */
const minBytes = 1024;
const maxBytes = 256 * 1024;

/**
 * Limits the values that a worker sends again at the same time. On a slow link, concurrent uploads
 * would otherwise make each other time out forever.
 */
export class ResendLimit {
  #bytes = 0;

  hasRoom(bytes: number): boolean {
    return bytes < minBytes || this.#bytes === 0 || this.#bytes + bytes <= maxBytes;
  }

  async run<T>(bytes: number, send: () => Promise<T>): Promise<T> {
    this.#bytes += bytes;
    try {
      return await send();
    } finally {
      this.#bytes -= bytes;
    }
  }
}
