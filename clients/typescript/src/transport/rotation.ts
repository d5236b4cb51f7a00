/** A position in the list of nodes. The calls that share one fail over together. */
export class Rotation {
  readonly #endpoints: readonly string[];
  #index: number;

  constructor(endpoints: readonly string[], index: number) {
    this.#endpoints = endpoints;
    this.#index = index;
  }

  get current(): string {
    return this.#endpoints[this.#index % this.#endpoints.length] as string;
  }

  /** Moves to the next node, unless another call has already left the failed one. */
  failOver(from: string): void {
    if (this.current === from) this.#index++;
  }

  /** Moves to the node of another rotation. */
  follow(other: Rotation): void {
    this.#index = other.#index;
  }

  /** Returns a rotation that starts at the same node, and moves on its own. */
  fork(): Rotation {
    return new Rotation(this.#endpoints, this.#index);
  }
}
