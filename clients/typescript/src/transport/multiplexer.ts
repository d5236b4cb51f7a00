import { type DescMethod, fromBinary, type Message } from "@bufbuild/protobuf";
import { BinaryWriter, WireType } from "@bufbuild/protobuf/wire";
import { Abort, onAbort } from "../core/abort.js";
import { nextTurn, now } from "../core/clock.js";
import { AlmanacError, itemError } from "../core/errors.js";
import { activeTraceparent, withTraceparent } from "../core/tracing.js";
import { KV, StreamCallSchema, StreamRequestSchema, StreamResponseSchema } from "../gen/almanac/v1/kv_pb.js";
import { Transactions } from "../gen/almanac/v1/transactions_pb.js";
import { fitsBatch } from "./batch.js";
import type { Attempt, Http } from "./http.js";
import { Failure } from "./retry.js";

const { field } = StreamCallSchema;
/** The methods that can share a request, with their fields in a StreamCall. */
const fieldNumbers = new Map<DescMethod, number>([
  [KV.method.get, field.get.number],
  [KV.method.put, field.put.number],
  [KV.method.delete, field.delete.number],
  [KV.method.txn, field.txn.number],
  [Transactions.method.begin, field.begin.number],
  [Transactions.method.commit, field.commit.number],
  [Transactions.method.turn, field.turn.number],
]);
/** A larger call would delay the others. */
const maxCallBytes = 64 * 1024;
/** Covers the tags, the numbers and the trace context of a call. */
const callOverhead = 80;
/** How often the arrival of bytes restarts the timers of all calls in a batch. */
const progressInterval = 250;

interface SharedCall {
  readonly attempt: Attempt;
  readonly fieldNumber: number;
  readonly body: Uint8Array;
  readonly traceparent: string;
  finish(result: Message | Failure | undefined): void;
}

/**
 * Sends the attempts of one turn of the event loop in one request. Replies arrive as they become
 * ready, and each call keeps its own time limit and retries.
 */
export class Multiplexer {
  readonly #http: Http;
  #next: Batch | undefined;

  constructor(http: Http) {
    this.#http = http;
  }

  /** Returns the response, or undefined if the caller must send the attempt in its own request. */
  send(attempt: Attempt, method: DescMethod, body: Uint8Array): Promise<Message | undefined> | undefined {
    const fieldNumber = fieldNumbers.get(method);
    if (fieldNumber === undefined || body.length > maxCallBytes) return undefined;
    if (!this.#next?.accepts(attempt, body)) {
      const batch = new Batch(attempt);
      this.#next = batch;
      // A request for several callers belongs to the trace of none of them.
      void nextTurn().then(() => withTraceparent(undefined, () => batch.send(this.#http)));
    }
    return this.#next.add(attempt, fieldNumber, body);
  }
}

class Batch {
  readonly #endpoint: string;
  readonly #token: string | undefined;
  /** The calls that have no result yet, by ID. */
  readonly #calls = new Map<number, SharedCall>();
  readonly #abandoned = new Abort();
  #lastId = 0;
  #bytes = 0;
  #sent = false;
  #progressAt = now();

  constructor({ endpoint, token }: Attempt) {
    this.#endpoint = endpoint;
    this.#token = token;
  }

  accepts({ endpoint, token }: Attempt, body: Uint8Array): boolean {
    const fits = fitsBatch(this.#lastId + 1, this.#bytes + body.length);
    return !this.#sent && fits && endpoint === this.#endpoint && token === this.#token;
  }

  add(attempt: Attempt, fieldNumber: number, body: Uint8Array): Promise<Message | undefined> {
    const id = ++this.#lastId;
    this.#bytes += body.length + callOverhead;
    return new Promise((resolve, reject) => {
      const finish: SharedCall["finish"] = (result) => {
        this.#calls.delete(id);
        if (result instanceof Failure) reject(result);
        else resolve(result);
      };
      this.#calls.set(id, { attempt, fieldNumber, body, traceparent: activeTraceparent(), finish });
      onAbort(attempt.signal, () => {
        finish(new Failure(attempt.signal.reason, this.#sent ? "unknown" : "not sent"));
        if (this.#sent && this.#calls.size === 0) this.#abandoned.abort(attempt.signal.reason);
      });
    });
  }

  async send(http: Http): Promise<void> {
    this.#sent = true;
    if (this.#calls.size < 2) return this.#finishAll(undefined);
    const onBytes = (): void => this.#noteProgress();
    const attempt = { endpoint: this.#endpoint, token: this.#token, signal: this.#abandoned, onBytes };
    try {
      await http.frames(attempt, KV.method.stream, this.#encode(), (frame) => this.#receive(frame));
      if (this.#calls.size === 0) return;
      const error = new AlmanacError("unavailable", `${this.#endpoint} ended its response before this call's reply`);
      this.#finishAll(new Failure(error, "unknown"));
    } catch (thrown) {
      // A proxy may reject the batch's size or path, and yet accept each call.
      const failure = thrown as Failure;
      const alone =
        failure.outcome === "rejected" &&
        ["too_large", "unimplemented", "permission_denied"].includes(failure.error.reason);
      this.#finishAll(alone ? undefined : failure);
    }
  }

  /** Writes a StreamRequest around the calls, which are already encoded. */
  #encode(): Uint8Array {
    const writer = new BinaryWriter();
    const sentAt = now();
    for (const [id, { attempt, fieldNumber, body, traceparent }] of this.#calls) {
      const timeout = Math.max(Math.round((attempt.deadline ?? sentAt) - sentAt), 1);
      writer.tag(StreamRequestSchema.field.calls.number, WireType.LengthDelimited).fork();
      writer.tag(field.id.number, WireType.Varint).uint32(id);
      writer.tag(field.timeoutMs.number, WireType.Varint).uint32(timeout);
      if (traceparent) writer.tag(field.traceparent.number, WireType.LengthDelimited).string(traceparent);
      writer.tag(fieldNumber, WireType.LengthDelimited).bytes(body).join();
    }
    return writer.finish();
  }

  #receive(frame: Uint8Array): void {
    for (const { id, response } of fromBinary(StreamResponseSchema, frame).replies) {
      const result = response.case === "error" ? new Failure(itemError(response.value)) : response.value;
      const call = this.#calls.get(Number(id));
      const tooLarge = result instanceof Failure && result.error.reason === "too_large";
      // A node leaves out a value that would delay the other replies.
      if (tooLarge && call?.fieldNumber === field.get.number) call.finish(undefined);
      else if (result) call?.finish(result);
    }
  }

  #noteProgress(): void {
    if (now() - this.#progressAt < progressInterval) return;
    this.#progressAt = now();
    for (const { attempt } of this.#calls.values()) attempt.onBytes?.();
  }

  #finishAll(result: Failure | undefined): void {
    for (const call of this.#calls.values()) call.finish(result);
  }
}
