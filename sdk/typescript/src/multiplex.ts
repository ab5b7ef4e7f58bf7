// Multiplexing: the calls to one gateway share a lasting `Multiplex` stream, which costs much less than an RPC for each.
//
// No call waits for a stream. It goes unary while the stream is opening, refused or full, and when the stream ends before
// the node has executed it. A stream carries only first attempts, so each call keeps its own retry loop, write ID,
// deadline and hooks. Only the timers of pending calls keep the process alive. multiplex.test.ts guards these rules.

import { BinaryWriter } from "@bufbuild/protobuf/wire";
import type { Metadata } from "@grpc/grpc-js";

import type { Attempt } from "./connection.js";
import { ATTEMPT_MAX_MS } from "./deadline.js";
import { Interruption, NodeFailure, TransportFailure } from "./failure.js";
import * as wire from "./generated/nomad/v1/kv.js";
import { PREFIX_BYTES, RawStream, type StreamListener, type Transport } from "./raw-stream.js";
import type { Method } from "./rpc.js";

/** Together with the next limit, this keeps a request below the node's limit of 1 MiB. */
export const REQUEST_MAX_CALLS = 128;
export const SHARED_CALL_MAX_BYTES = 7 * 1024;
/** A node stops reading at 1,024 calls, so those of a stalled shard would block all others. */
export const UNANSWERED_MAX = 512;
/** A node of release 0.5.0, or a buffering proxy, sends no headers until the requests have ended. */
export const HEADERS_TIMEOUT_MS = 2000;
export const REFUSAL_PAUSE_MS = 60_000;
/** The minimum time between two attempts to open a stream. */
export const OPEN_INTERVAL_MS = 100;

/** The field of each kind of call in `SingleCall`, and its message type. */
const KINDS = {
  get: { field: 1, type: wire.GetRequest },
  put: { field: 2, type: wire.PutRequest },
  delete: { field: 3, type: wire.DeleteRequest },
  incr: { field: 4, type: wire.IncrRequest },
  txn: { field: 6, type: wire.TxnRequest },
  snapshot: { field: 7, type: wire.SnapshotRequest },
};
const TIMEOUT_FIELD = 5;
/** Three tags, two lengths and a timeout. */
const CALL_OVERHEAD_MAX_BYTES = 12;

export type SharedMethod = keyof typeof KINDS;

export function isShared(method: Method): method is SharedMethod {
  return method in KINDS;
}

/** Allocating the buffer of a writer costs more than encoding a small request. */
let spareWriter: BinaryWriter | undefined;

export function encodeShared(method: SharedMethod, request: unknown): Buffer {
  const writer = spareWriter ?? new BinaryWriter();
  // A writer is not reused after an exception, or once it has grown large.
  spareWriter = undefined;
  const bytes = (KINDS[method].type as wire.MessageFns<unknown>).encode(request, writer).finish();
  if (bytes.length <= SHARED_CALL_MAX_BYTES) spareWriter = writer;
  return Buffer.from(bytes);
}

interface SharedCall {
  readonly method: SharedMethod;
  readonly request: Buffer;
  readonly attempt: Attempt;
  /** The position in the stream, once the call has been sent. */
  index: number | undefined;
  /** Ends the call with a response or an error. With neither, it goes unary. */
  readonly settle: (response?: object, error?: Error) => void;
}

/** Decides when the stream of one gateway is opened and replaced. */
export class Multiplexer {
  readonly #address: string;
  /** Includes the replaced streams that have not ended yet. */
  readonly #streams = new Set<CallStream>();
  #current: CallStream | undefined;
  #opensFrom = 0;

  constructor(address: string) {
    this.#address = address;
  }

  /** Returns or resolves to `undefined` if the call must go unary. The node has then not executed it. */
  call(method: SharedMethod, request: Buffer, attempt: Attempt): Promise<object | undefined> | undefined {
    if (this.#current?.isUsable === false) this.retire();
    return this.#current?.call(method, request, attempt);
  }

  /** Whether the caller should now find a transport for `open`. */
  claimOpening(): boolean {
    if (this.#current || performance.now() < this.#opensFrom) return false;
    this.#opensFrom = performance.now() + OPEN_INTERVAL_MS;
    return true;
  }

  open(transport: Transport, metadata: Metadata): void {
    if (this.#current) return;
    metadata.set("nomad-timeout-ms", String(ATTEMPT_MAX_MS));
    try {
      const stream = new CallStream(this.#address, transport, metadata, (isRefused) => {
        this.#streams.delete(stream);
        if (this.#current === stream) this.#current = undefined;
        if (isRefused) this.#opensFrom = performance.now() + REFUSAL_PAUSE_MS;
      });
      this.#streams.add((this.#current = stream));
    } catch {
      // The connection has just ended, and a later call finds the next one.
    }
  }

  /** Makes later calls use another stream. The calls that were sent continue. */
  retire(): void {
    this.#current?.halfClose();
    this.#current = undefined;
  }

  /** Ends all streams, and interrupts the calls that were sent. */
  close(reason: Error): void {
    for (const stream of this.#streams) stream.end(new Interruption(reason));
  }
}

class CallStream implements StreamListener {
  readonly #address: string;
  readonly #stream: RawStream;
  readonly #onEnded: (isRefused: boolean) => void;
  /** The calls whose callers still wait. */
  readonly #unsent = new Set<SharedCall>();
  readonly #sent = new Map<number, SharedCall>();
  /** Includes abandoned calls, which still occupy the node or a buffer. */
  #unanswered = 0;
  #nextIndex = 0;
  #isOpen = false;
  /** Limits the wait for the headers, and that for the end of a half-closed stream. */
  #timer: NodeJS.Timeout;
  #onHint: Attempt["onHint"];

  constructor(address: string, transport: Transport, metadata: Metadata, onEnded: (isRefused: boolean) => void) {
    this.#address = address;
    this.#onEnded = onEnded;
    this.#stream = new RawStream(transport, wire.KvService.multiplex.path, metadata, this);
    this.#timer = setTimeout(() => this.end(undefined, true), HEADERS_TIMEOUT_MS).unref();
  }

  get isUsable(): boolean {
    return this.#stream.isUsable;
  }

  call(method: SharedMethod, request: Buffer, attempt: Attempt): Promise<object | undefined> | undefined {
    const { signal, liveness, timeoutMs, onHint } = attempt;
    if (!this.#isOpen || this.#unanswered + this.#unsent.size >= UNANSWERED_MAX || signal?.aborted) return undefined;
    this.#onHint ??= onHint;
    return new Promise((resolve, reject) => {
      const settle = (response?: object, error?: Error): void => {
        clearTimeout(timer);
        unmonitor?.();
        signal?.removeEventListener("abort", abort);
        if (call.index === undefined) this.#unsent.delete(call);
        else this.#sent.delete(call.index);
        if (error) reject(error);
        else resolve(response);
      };
      const call: SharedCall = { method, request, attempt, index: undefined, settle };
      const timeOut = (what: string): void =>
        settle(undefined, new TransportFailure(`${this.#address} ${what}`, call.index !== undefined, true));
      // A call that was not sent finds its aborted signal when it tries to go unary.
      const abort = (): void =>
        settle(undefined, call.index === undefined ? undefined : new Interruption(signal?.reason));
      const timer = setTimeout(timeOut, timeoutMs, "did not answer in time");
      const unmonitor = liveness?.track(() => timeOut("did not answer a liveness probe"));
      signal?.addEventListener("abort", abort);
      if (this.#unsent.add(call).size === REQUEST_MAX_CALLS) this.#flush();
      else if (this.#unsent.size > 1) return;
      // A lone call saves an iteration of the event loop. Concurrent calls also collect those of other I/O callbacks.
      else if (this.#sent.size === 0) process.nextTick(this.#flush);
      else setImmediate(this.#flush);
    });
  }

  halfClose(): void {
    if (!this.#isOpen) {
      this.end();
      return;
    }
    for (const call of this.#unsent) call.settle();
    this.#stream.halfClose();
    clearTimeout(this.#timer);
    // A frozen node would never end the stream, and so keep its connection open.
    this.#timer = setTimeout(() => this.onEnd("the stream did not end", false), ATTEMPT_MAX_MS).unref();
  }

  /** The calls that were sent fail with `error`. Without one, they go unary like the others. */
  end(error?: Error, isRefused = false): void {
    clearTimeout(this.#timer);
    this.#stream.cancel();
    this.#onEnded(isRefused);
    for (const call of this.#sent.values()) call.settle(undefined, error);
    for (const call of this.#unsent) call.settle();
  }

  onHeaders(): void {
    clearTimeout(this.#timer);
    this.#isOpen = true;
  }

  onMessage(message: Buffer): void {
    const { results, leaders, last } = wire.MultiplexResponse.decode(message);
    for (const hint of leaders) this.#onHint?.(hint);
    this.#unanswered -= results.length;
    for (const result of results) {
      const call = this.#sent.get(result.index);
      if (!call) continue;
      const response = result[call.method];
      if (response) call.settle(response);
      // eslint-disable-next-line @typescript-eslint/no-unsafe-enum-assignment -- the field holds a gRPC status code
      else if (result.error) call.settle(undefined, new NodeFailure(result.status, result.error));
      else call.settle(undefined, new TransportFailure(`${this.#address} returned a result of another kind`, true));
    }
    if (!last) return;
    for (const call of this.#sent.values()) call.settle();
    this.halfClose();
  }

  onEnd(reason: string, isRefused: boolean): void {
    this.end(new TransportFailure(`no answer from ${this.#address}: ${reason}`, true), isRefused);
  }

  readonly #flush = (): void => {
    if (!this.isUsable) for (const call of this.#unsent) call.settle();
    if (this.#unsent.size === 0) return;
    const calls = [...this.#unsent];
    this.#unsent.clear();
    for (const call of calls) this.#sent.set((call.index = this.#nextIndex++), call);
    this.#unanswered += calls.length;
    this.#stream.write(encodeRequest(calls));
  };
}

/** Frames a `MultiplexRequest`. The generated code would encode the request of each call a second time. */
function encodeRequest(calls: SharedCall[]): Buffer {
  const maxBytes = calls.reduce((sum, { request }) => sum + request.length + CALL_OVERHEAD_MAX_BYTES, PREFIX_BYTES);
  const frame = Buffer.allocUnsafe(maxBytes);
  const now = Date.now();
  let end = PREFIX_BYTES;
  const writeField = (field: number, wireType: 0 | 2, varint: number): void => {
    frame[end++] = (field << 3) | wireType;
    for (; varint > 0x7f; varint >>>= 7) frame[end++] = varint | 0x80;
    frame[end++] = varint;
  };
  for (const { method, request, attempt } of calls) {
    const timeoutMs = nodeTimeoutMs(attempt.deadline - now);
    writeField(1, 2, fieldBytes(timeoutMs) + fieldBytes(request.length) + request.length);
    writeField(TIMEOUT_FIELD, 0, timeoutMs);
    writeField(KINDS[method].field, 2, request.length);
    frame.set(request, end);
    end += request.length;
  }
  return frame.subarray(0, end);
}

/** The size of a tag and a varint. */
function fieldBytes(varint: number): number {
  return 1 + Math.ceil((32 - Math.clz32(varint | 1)) / 7);
}

/** Leaves the node time to report why a call has not finished. A node does the same with a gRPC deadline. */
function nodeTimeoutMs(remainingMs: number): number {
  return Math.max(1, Math.floor(remainingMs - Math.min(100, remainingMs / 10)));
}
