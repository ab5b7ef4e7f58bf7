// The connection to one gateway. It makes single attempts, and reports whether a failed request was sent.
//
// gRPC reports UNAVAILABLE both for a refused connection and for one that broke after the request. To tell them apart,
// a request is handed only to a connected channel. Any other channel is first connected with a call of `Gateways`.

import * as grpc from "@grpc/grpc-js";

import { Channel, type Encoding, isWorthCompressing, MESSAGE_MAX_BYTES } from "./channel.js";
import { type Context, usesTls } from "./context.js";
import { ClosedError, NomadError } from "./errors.js";
import { type Failure, Interruption, NodeFailure, TransportFailure } from "./failure.js";
import { Error as ErrorReport } from "./generated/nomad/v1/error.js";
import { LeaderHint } from "./generated/nomad/v1/kv.js";
import type { Liveness, Ping } from "./liveness.js";
import { encodeShared, isShared, Multiplexer, SHARED_CALL_MAX_BYTES } from "./multiplex.js";
import type { ClientOptions } from "./options.js";
import { findTransport } from "./raw-stream.js";
import { type Method, type Request, type Response, RPCS } from "./rpc.js";

export type { Request, Response };

export interface Limits {
  /** The time until the response, or until the first message of a stream. */
  timeoutMs: number;
  signal?: AbortSignal | undefined;
  /** Ends a unary request like a timeout if it finds the gateway silent. */
  liveness?: Liveness | undefined;
  /** Replaces the token of the current context. */
  token?: string | undefined;
  /** Marks the first attempt of a call, which can share a stream with other calls. */
  isFirst?: boolean | undefined;
  /** Asks the node for leader hints, and receives them. */
  onHint?: ((hint: LeaderHint) => void) | undefined;
}

/** The limits of the requests of one attempt, which share a deadline in the form that gRPC takes. */
export type Attempt = Limits & { deadline: number };

type Encoded<M extends Method> = ReturnType<typeof encode<M>>;

/** Its methods throw a `Failure` or an `Interruption`. Any other exception means that nothing was sent. */
export interface Connection {
  unary<M extends Method>(method: M, request: Request<M>, limits: Limits): Promise<Response<M>>;
  /** `stepMs` limits the wait for each message after the first. */
  stream<M extends Method>(method: M, request: Request<M>, limits: Limits, stepMs: number): AsyncIterable<Response<M>>;
  /** Sends a liveness probe. It never throws. */
  ping: Ping;
  /** Makes the next request use a new TCP connection. Requests in progress continue. */
  reconnect(): void;
  /** Makes later requests use another token and CA. Requests in progress continue. */
  setContext(context: Context): void;
  /** Ends all requests with `reason`. Without one, streams end with a transport failure, and other requests finish. */
  close(reason?: ClosedError): void;
}

const HEALTH_CHECK = "/grpc.health.v1.Health/Check";
/** A younger channel is not replaced, so that a slow handshake can finish. */
const CHANNEL_MIN_AGE_MS = 5000;

export class GrpcConnection implements Connection {
  readonly #address: string;
  readonly #gzip: boolean;
  readonly #discovery: boolean;
  readonly #multiplexer: Multiplexer | undefined;
  /** The calls in progress, each with whether it is a stream. */
  readonly #calls = new Map<grpc.Call, boolean>();
  readonly #channels = new Map<Encoding, Channel>();
  #context: Context;
  #closed: { reason: ClosedError | undefined } | undefined;

  constructor(address: string, context: Context, options: ClientOptions = {}) {
    this.#address = address;
    this.#context = context;
    this.#gzip = options.gzip ?? false;
    this.#discovery = options.discovery ?? true;
    if (options.multiplexing ?? true) this.#multiplexer = new Multiplexer(address);
  }

  async unary<M extends Method>(method: M, request: Request<M>, limits: Limits): Promise<Response<M>> {
    const attempt = { deadline: Date.now() + limits.timeoutMs, ...limits };
    const encoded = encode(method, request);
    if (method === "gateways") return this.#call(this.#channel("identity", limits), encoded, attempt);
    const { isFirst, token = this.#context.token } = limits;
    const fits = encoded.bytes.length <= SHARED_CALL_MAX_BYTES;
    const canShare = isFirst && fits && token === this.#context.token && isShared(method);
    const response = canShare && (await this.#multiplexer?.call(method, encoded.bytes, attempt));
    if (response) return response as Response<M>;
    const encoding = this.#gzip && isWorthCompressing(encoded.bytes) ? "gzip" : "identity";
    return this.#call(await this.#connect(encoding, attempt), encoded, attempt, canShare);
  }

  async *stream<M extends Method>(
    method: M,
    request: Request<M>,
    limits: Limits,
    stepMs: number,
  ): AsyncGenerator<Response<M>> {
    const { path, bytes, decode } = encode(method, request);
    const deadline = Date.now() + limits.timeoutMs;
    const client = this.#client(await this.#connect("identity", { ...limits, deadline }), limits);
    // A gRPC deadline would limit the whole stream, so a timer limits each wait instead.
    const call = client.makeServerStreamRequest(path, identity, decode, bytes, this.#metadata(limits.token));
    const untrack = this.#track(call, limits.signal, true);
    // Cancelling emits an error, possibly after the iteration has ended.
    call.on("error", () => undefined);
    const wait = { expired: false };
    const expire = (): void => {
      wait.expired = true;
      call.cancel();
    };
    let timer = setTimeout(expire, deadline - Date.now());
    try {
      for await (const message of call) {
        clearTimeout(timer);
        yield message as Response<M>;
        timer = setTimeout(expire, stepMs);
      }
    } catch (error) {
      if (wait.expired) throw new TransportFailure(`${this.#address} did not answer in time`, true, true);
      throw this.#classify(error as grpc.ServiceError, limits.signal);
    } finally {
      clearTimeout(timer);
      untrack();
      call.cancel();
    }
  }

  async ping(signal: AbortSignal): Promise<boolean> {
    if (this.#closed) return false;
    const { client } = this.#channel("identity", {});
    return new Promise((resolve) => {
      const call = client.makeUnaryRequest(HEALTH_CHECK, identity, identity, Buffer.alloc(0), (error) => {
        untrack();
        resolve(error === null);
      });
      const untrack = this.#track(call, signal);
    });
  }

  reconnect(): void {
    this.#closeChannels((channel) => performance.now() - channel.createdAt >= CHANNEL_MIN_AGE_MS);
  }

  setContext(context: Context): void {
    const hasSameTrust = context.gatewayCa === this.#context.gatewayCa && usesTls(context) === usesTls(this.#context);
    if (context.token !== this.#context.token) this.#multiplexer?.retire();
    this.#context = context;
    this.#closeChannels(() => !hasSameTrust);
  }

  close(reason?: ClosedError): void {
    this.#closed = { reason };
    for (const [call, isStream] of this.#calls) if (reason || isStream) call.cancel();
    if (reason) this.#multiplexer?.close(reason);
    this.#closeChannels(() => true);
  }

  #closeChannels(isOutdated: (channel: Channel) => boolean): void {
    for (const [encoding, channel] of this.#channels) {
      if (!isOutdated(channel)) continue;
      if (encoding === "identity") this.#multiplexer?.retire();
      channel.client.close();
      this.#channels.delete(encoding);
    }
  }

  /** Returns a connected channel. The node is allowed to refuse `Gateways`. */
  async #connect(encoding: Encoding, attempt: Attempt): Promise<Channel> {
    for (;;) {
      const channel = this.#channel(encoding, attempt);
      if (channel.ready) return channel;
      await this.#call<"gateways">(channel, encode("gateways", {}), attempt).catch((error: unknown) => {
        if (!(error instanceof NodeFailure)) throw notSent(error);
      });
      // A new context may have closed the channel meanwhile.
      if (this.#channels.get(encoding) === channel) return channel;
    }
  }

  /** A call that `canShare` a stream opens one for later calls. */
  async #call<M extends Method>(
    channel: Channel,
    encoded: Encoded<M>,
    attempt: Attempt,
    canShare = false,
  ): Promise<Response<M>> {
    const { path, bytes, decode } = encoded;
    const { deadline, signal, liveness, onHint } = attempt;
    const client = this.#client(channel, attempt);
    const metadata = this.#metadata(attempt.token, onHint !== undefined);
    const endSearch = canShare ? this.#openSharedStream(channel, metadata) : undefined;
    let untrack = (): void => undefined;
    let unmonitor: (() => void) | undefined;
    try {
      return await new Promise((resolve, reject) => {
        const call = client.makeUnaryRequest(
          path,
          identity,
          decode,
          bytes,
          metadata,
          { deadline },
          (error, response) => {
            if (error === null && response !== undefined) resolve(response);
            else reject(this.#classify(error, signal));
          },
        );
        if (onHint) call.on("status", ({ metadata }: grpc.StatusObject) => decodeHints(metadata).forEach(onHint));
        untrack = this.#track(call, signal);
        unmonitor = liveness?.track(() => {
          reject(new TransportFailure(`${this.#address} did not answer a liveness probe`, true, true));
          call.cancel();
        });
      });
    } finally {
      untrack();
      unmonitor?.();
      endSearch?.();
    }
  }

  /** If a stream is due, opens it on the connection of the call with `metadata`. Call the result after that call. */
  #openSharedStream(channel: Channel, metadata: grpc.Metadata): (() => void) | undefined {
    if (!this.#multiplexer?.claimOpening()) return undefined;
    return findTransport(metadata, (transport) => {
      if (this.#channels.get("identity") !== channel) return;
      this.#multiplexer?.open(transport, this.#metadata(this.#context.token, this.#discovery));
    });
  }

  #channel(encoding: Encoding, limits: Partial<Limits>): Channel {
    this.#checkOpen(limits);
    const channel = this.#channels.get(encoding) ?? new Channel(this.#address, this.#context, encoding);
    this.#channels.set(encoding, channel);
    return channel;
  }

  /** Throws unless a channel that was chosen earlier can still take a request. */
  #client(channel: Channel, limits: Limits): grpc.Client {
    this.#checkOpen(limits);
    if ([...this.#channels.values()].includes(channel)) return channel.client;
    throw new TransportFailure(`the connection to ${this.#address} was replaced`, false);
  }

  /** Throws if no request is allowed to start. */
  #checkOpen({ signal }: Partial<Limits>): void {
    signal?.throwIfAborted();
    if (this.#closed) throw this.#closed.reason ?? new TransportFailure(`${this.#address} left the cluster`, false);
  }

  #metadata(token = this.#context.token, wantsHints = false): grpc.Metadata {
    const metadata = new grpc.Metadata();
    if (token !== undefined) metadata.set("authorization", `Bearer ${token}`);
    if (wantsHints) metadata.set("nomad-leader-hints", "1");
    return metadata;
  }

  /** Lets the signal and `close` cancel the call, until the returned function is called. */
  #track(call: grpc.Call, signal: AbortSignal | undefined, isStream = false): () => void {
    const cancel = (): void => call.cancel();
    this.#calls.set(call, isStream);
    signal?.addEventListener("abort", cancel);
    return () => {
      this.#calls.delete(call);
      signal?.removeEventListener("abort", cancel);
    };
  }

  #classify(error: Partial<grpc.ServiceError> | null, signal: AbortSignal | undefined): Failure | Interruption {
    const code = error?.code ?? grpc.status.UNKNOWN;
    const report = decodeReport(error?.metadata);
    if (report) return new NodeFailure(code, report);
    if (signal?.aborted) return new Interruption(signal.reason);
    if (this.#closed?.reason) return new Interruption(this.#closed.reason);
    const reason = error?.details?.replace(/ Resolution note: $/, "") ?? "the response is missing";
    const message = `no answer from ${this.#address}: ${reason}`;
    return new TransportFailure(message, true, code === grpc.status.DEADLINE_EXCEEDED);
  }
}

/** Encodes outside gRPC, which would report an invalid request like a failure of the connection. */
function encode<M extends Method>(method: M, request: Request<M>) {
  const rpc = RPCS[method] as unknown as grpc.MethodDefinition<Request<M>, Response<M>>;
  const bytes = isShared(method) ? encodeShared(method, request) : rpc.requestSerialize(request);
  if (bytes.length > MESSAGE_MAX_BYTES) {
    throw new NomadError(`the request has ${bytes.length} bytes, and the maximum is ${MESSAGE_MAX_BYTES}`);
  }
  return { path: rpc.path, bytes, decode: rpc.responseDeserialize };
}

/** Converts the failure of a call of `Gateways` to that of the request which was waiting for it. */
function notSent(error: unknown): unknown {
  if (error instanceof TransportFailure) return new TransportFailure(error.message, false, error.timedOut);
  return error instanceof Interruption ? error.reason : error;
}

function identity(bytes: Buffer): Buffer {
  return bytes;
}

function decodeHints(trailers: grpc.Metadata): LeaderHint[] {
  try {
    return trailers.get("nomad-leader-bin").map((bytes) => LeaderHint.decode(bytes as Buffer));
  } catch {
    return [];
  }
}

function decodeReport(trailers: grpc.Metadata | undefined): ErrorReport | undefined {
  const [bytes] = trailers?.get("nomad-error-bin") ?? [];
  try {
    return Buffer.isBuffer(bytes) ? ErrorReport.decode(bytes) : undefined;
  } catch {
    // A damaged report proves nothing about the outcome.
    return undefined;
  }
}
