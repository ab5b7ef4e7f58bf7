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
import { LeaderHint, type MultiplexRequest, type MultiplexResponse } from "./generated/nomad/v1/kv.js";
import type { Liveness, Ping } from "./liveness.js";
import { Multiplexer, SHARED_CALL_MAX_BYTES } from "./multiplex.js";
import type { ClientOptions } from "./options.js";
import { isSingleKey, type Method, type Request, type Response, RPCS } from "./rpc.js";

export type { Request, Response };

export interface Limits {
  /** The time until the response, or until the first message of a stream. */
  timeoutMs: number;
  signal?: AbortSignal | undefined;
  /** Ends a unary request like a timeout if it finds the gateway silent. */
  liveness?: Liveness | undefined;
  /** Replaces the token of the current context. */
  token?: string | undefined;
  /** Marks the first attempt of a call, which can share an RPC with other calls. */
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
/** How long calls go alone after a proxy has refused `Multiplex`. */
const REFUSAL_PAUSE_MS = 60_000;

export class GrpcConnection implements Connection {
  readonly #address: string;
  readonly #gzip: boolean;
  readonly #multiplexer: Multiplexer | undefined;
  /** The calls in progress, each with whether it is a stream. */
  readonly #calls = new Map<grpc.Call, boolean>();
  readonly #channels = new Map<Encoding, Channel>();
  #context: Context;
  #sharesFrom = 0;
  #closed: { reason: ClosedError | undefined } | undefined;

  constructor(address: string, context: Context, { gzip = true, multiplexing = true }: ClientOptions = {}) {
    this.#address = address;
    this.#context = context;
    this.#gzip = gzip;
    if (multiplexing) this.#multiplexer = new Multiplexer(address, this.#sendGroup.bind(this));
  }

  async unary<M extends Method>(method: M, request: Request<M>, limits: Limits): Promise<Response<M>> {
    const attempt = { ...limits, deadline: Date.now() + limits.timeoutMs };
    const encoded = encode(method, request);
    if (method === "gateways") return this.#call(this.#channel("identity", limits), encoded, attempt);
    const alone = (): Promise<Response<M>> => this.#sendAlone(encoded, attempt);
    const canShare = limits.isFirst && encoded.bytes.length <= SHARED_CALL_MAX_BYTES && this.#sharedChannel;
    return canShare && this.#multiplexer && isSingleKey(method)
      ? this.#multiplexer.call(method, request, attempt, alone)
      : alone();
  }

  /** The connected channel that can carry `Multiplex`. */
  get #sharedChannel(): Channel | undefined {
    const channel = this.#channels.get("identity");
    return channel?.ready && performance.now() >= this.#sharesFrom ? channel : undefined;
  }

  async #sendGroup(
    request: MultiplexRequest,
    attempt: Attempt,
    onResponse: (response: MultiplexResponse) => void,
  ): Promise<boolean> {
    const channel = this.#sharedChannel;
    if (!channel) return false;
    const { path, bytes, decode } = encode("multiplex", request);
    const options = { deadline: attempt.deadline };
    const call = channel.client.makeServerStreamRequest(
      path,
      identity,
      decode,
      bytes,
      this.#metadata(attempt),
      options,
    );
    const untrack = this.#track(call, undefined);
    // Unlike an iterator, the events deliver the results that arrive just before an error. The stream ends either way.
    let error = undefined as grpc.ServiceError | undefined;
    call.on("data", onResponse).on("error", (cause: grpc.ServiceError) => (error = cause));
    await new Promise((resolve) => call.on("end", resolve));
    untrack();
    if (!error) return true;
    if (error.code === grpc.status.UNIMPLEMENTED) this.#sharesFrom = performance.now() + REFUSAL_PAUSE_MS;
    throw this.#classify(error, undefined);
  }

  async #sendAlone<M extends Method>(encoded: Encoded<M>, attempt: Attempt): Promise<Response<M>> {
    const encoding = this.#gzip && isWorthCompressing(encoded.bytes) ? "gzip" : "identity";
    return this.#call(await this.#connect(encoding, attempt), encoded, attempt);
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
    const call = client.makeServerStreamRequest(path, identity, decode, bytes, this.#metadata(limits));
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
    this.#context = context;
    this.#closeChannels(() => !hasSameTrust);
  }

  close(reason?: ClosedError): void {
    this.#closed = { reason };
    for (const [call, isStream] of this.#calls) if (reason || isStream) call.cancel();
    this.#closeChannels(() => true);
  }

  #closeChannels(isOutdated: (channel: Channel) => boolean): void {
    for (const [encoding, channel] of this.#channels) {
      if (!isOutdated(channel)) continue;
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

  async #call<M extends Method>(channel: Channel, encoded: Encoded<M>, attempt: Attempt): Promise<Response<M>> {
    const { path, bytes, decode } = encoded;
    const { deadline, signal, liveness, onHint } = attempt;
    const client = this.#client(channel, attempt);
    let untrack = (): void => undefined;
    let unmonitor: (() => void) | undefined;
    try {
      return await new Promise((resolve, reject) => {
        const call = client.makeUnaryRequest(
          path,
          identity,
          decode,
          bytes,
          this.#metadata(attempt),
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
    }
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

  #metadata({ token = this.#context.token, onHint }: Limits): grpc.Metadata {
    const metadata = new grpc.Metadata();
    if (token !== undefined) metadata.set("authorization", `Bearer ${token}`);
    if (onHint) metadata.set("nomad-leader-hints", "1");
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
  const bytes = rpc.requestSerialize(request);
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
