import type { Membership } from "./membership.js";

/** A position among the nodes. The calls that share one fail over together. */
export class Rotation {
  readonly #membership: Membership;
  #current: string;

  constructor(membership: Membership, first: string) {
    this.#membership = membership;
    this.#current = first;
  }

  get current(): string {
    this.#current = this.#membership.preferred(this.#current);
    return this.#current;
  }

  /** Moves to the next node, unless another call has already left the failed one. */
  failOver(from: string): void {
    if (this.#current === from) this.#current = this.#membership.after(from);
  }

  /** Moves to the node of another rotation. */
  follow(other: Rotation): void {
    this.#current = other.#current;
  }

  /** Returns a rotation that starts at the same node, and moves on its own. */
  fork(): Rotation {
    return new Rotation(this.#membership, this.#current);
  }
}
