// The gRPC channel to one gateway. It makes single attempts, and reports whether a failed request was sent.
//
// gRPC reports UNAVAILABLE both for a refused connection and for one that broke after the request. To tell them apart,
// a request is handed only to a connected channel. Any other channel is first connected with a call of `Gateways`.

import { isIP } from "node:net";
import { checkServerIdentity } from "node:tls";

import * as grpc from "@grpc/grpc-js";

import { type Context, hostOf, isLoopback, usesTls } from "./context.js";
import { ClosedError, NomadError } from "./errors.js";
import { type Failure, Interruption, NodeFailure, TransportFailure } from "./failure.js";
import { Error as ErrorReport } from "./generated/nomad/v1/error.js";
import { KvService } from "./generated/nomad/v1/kv.js";
import type { Method } from "./hooks.js";
import type { Liveness, Ping } from "./liveness.js";

export type Request<M extends Method> = Parameters<(typeof KvService)[M]["requestSerialize"]>[0];
export type Response<M extends Method> = ReturnType<(typeof KvService)[M]["responseDeserialize"]>;

export interface Limits {
  /** The time until the response, or until the first message of a stream. */
  timeoutMs: number;
  signal?: AbortSignal | undefined;
  /** Ends a unary request like a timeout if it finds the gateway silent. */
  liveness?: Liveness | undefined;
}

/** Its methods throw a `Failure` or an `Interruption`. Any other exception means that nothing was sent. */
export interface Connection {
  unary<M extends Method>(method: M, request: Request<M>, limits: Limits): Promise<Response<M>>;
  /** `stepMs` limits the wait for each message after the first. */
  stream<M extends Method>(method: M, request: Request<M>, limits: Limits, stepMs: number): AsyncIterable<Response<M>>;
  /** Sends a liveness probe. It never throws. */
  ping: Ping;
  /** Makes the next request use a new TCP connection. Requests in progress continue. */
  reconnect(): void;
  /** Ends all requests in progress with `reason`, or with a transport failure if there is none. */
  close(reason?: ClosedError): void;
}

const HEALTH_CHECK = "/grpc.health.v1.Health/Check";
const MESSAGE_MAX_BYTES = 80 * 1024 * 1024;
/** A younger channel is not replaced, so that a slow handshake can finish. */
const CHANNEL_MIN_AGE_MS = 5000;

export class GrpcConnection implements Connection {
  readonly #address: string;
  readonly #context: Context;
  readonly #calls = new Set<grpc.Call>();
  #channel: { client: grpc.Client; createdAt: number } | undefined;
  #closed: { reason: ClosedError | undefined } | undefined;

  constructor(address: string, context: Context) {
    this.#address = address;
    this.#context = context;
  }

  async unary<M extends Method>(method: M, request: Request<M>, limits: Limits): Promise<Response<M>> {
    const { path, bytes, decode } = encode(method, request);
    const deadline = Date.now() + limits.timeoutMs;
    if (method !== "gateways") await this.#connect(limits);
    const client = this.#client(limits.signal);
    let untrack = (): void => undefined;
    let unmonitor: (() => void) | undefined;
    try {
      return await new Promise((resolve, reject) => {
        const call = client.makeUnaryRequest(
          path,
          identity,
          decode,
          bytes,
          this.#metadata(),
          { deadline },
          (error, response) => {
            if (error === null && response !== undefined) resolve(response);
            else reject(this.#classify(error, limits.signal));
          },
        );
        untrack = this.#track(call, limits.signal);
        unmonitor = limits.liveness?.track(() => {
          reject(new TransportFailure(`${this.#address} did not answer a liveness probe`, true, true));
          call.cancel();
        });
      });
    } finally {
      untrack();
      unmonitor?.();
    }
  }

  async *stream<M extends Method>(
    method: M,
    request: Request<M>,
    limits: Limits,
    stepMs: number,
  ): AsyncGenerator<Response<M>> {
    const { path, bytes, decode } = encode(method, request);
    const deadline = Date.now() + limits.timeoutMs;
    await this.#connect(limits);
    // A gRPC deadline would limit the whole stream, so a timer limits each wait instead.
    const call = this.#client(limits.signal).makeServerStreamRequest(path, identity, decode, bytes, this.#metadata());
    const untrack = this.#track(call, limits.signal);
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
    const client = this.#client(undefined);
    return new Promise((resolve) => {
      const call = client.makeUnaryRequest(HEALTH_CHECK, identity, identity, Buffer.alloc(0), (error) => {
        untrack();
        resolve(error === null);
      });
      const untrack = this.#track(call, signal);
    });
  }

  reconnect(): void {
    if (this.#channel === undefined || performance.now() - this.#channel.createdAt < CHANNEL_MIN_AGE_MS) return;
    this.#channel.client.close();
    this.#channel = undefined;
  }

  close(reason?: ClosedError): void {
    this.#closed = { reason };
    for (const call of this.#calls) call.cancel();
    this.#channel?.client.close();
    this.#channel = undefined;
  }

  async #connect(limits: Limits): Promise<void> {
    const state = this.#client(limits.signal).getChannel().getConnectivityState(false);
    if (state === grpc.connectivityState.READY) return;
    try {
      await this.unary("gateways", {}, limits);
    } catch (error) {
      if (error instanceof NodeFailure) return;
      if (error instanceof TransportFailure) throw new TransportFailure(error.message, false, error.timedOut);
      throw error instanceof Interruption ? error.reason : error;
    }
  }

  /** Returns the channel, or throws if no request is allowed to start. */
  #client(signal: AbortSignal | undefined): grpc.Client {
    signal?.throwIfAborted();
    if (this.#closed) throw this.#closed.reason ?? new TransportFailure(`${this.#address} left the cluster`, false);
    this.#channel ??= { client: openChannel(this.#address, this.#context), createdAt: performance.now() };
    return this.#channel.client;
  }

  #metadata(): grpc.Metadata {
    const metadata = new grpc.Metadata();
    if (this.#context.token !== undefined) metadata.set("authorization", `Bearer ${this.#context.token}`);
    return metadata;
  }

  /** Lets the signal and `close` cancel the call, until the returned function is called. */
  #track(call: grpc.Call, signal: AbortSignal | undefined): () => void {
    const cancel = (): void => call.cancel();
    this.#calls.add(call);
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
  const rpc = KvService[method] as unknown as grpc.MethodDefinition<Request<M>, Response<M>>;
  const bytes = rpc.requestSerialize(request);
  if (bytes.length > MESSAGE_MAX_BYTES) {
    throw new NomadError(`the request has ${bytes.length} bytes, and the maximum is ${MESSAGE_MAX_BYTES}`);
  }
  return { path: rpc.path, bytes, decode: rpc.responseDeserialize };
}

function identity(bytes: Buffer): Buffer {
  return bytes;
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

function openChannel(address: string, context: Context): grpc.Client {
  const host = hostOf(address) ?? address;
  const options: grpc.ChannelOptions = {
    "grpc.max_receive_message_length": MESSAGE_MAX_BYTES,
    "grpc.max_send_message_length": MESSAGE_MAX_BYTES,
    "grpc-node.flow_control_window": 1024 * 1024,
    "grpc.initial_reconnect_backoff_ms": 100,
    "grpc.max_reconnect_backoff_ms": 1000,
    "grpc.enable_retries": 0,
    "grpc.service_config_disable_resolution": 1,
    "grpc.use_local_subchannel_pool": 1,
    "grpc.default_authority": address,
    // A proxy from the environment would carry a plaintext token off the machine.
    "grpc.enable_http_proxy": isLoopback(host) ? 0 : 1,
  };
  if (!usesTls(context)) return new grpc.Client(`dns:${address}`, grpc.credentials.createInsecure(), options);
  // grpc-js sends the host as the TLS server name, where Node.js deprecates IP addresses. The certificate is still
  // verified against the real host.
  if (isIP(host) !== 0) options["grpc.ssl_target_name_override"] = "gateway.invalid";
  const ca = context.gatewayCa === undefined ? null : Buffer.from(context.gatewayCa);
  const credentials = grpc.credentials.createSsl(ca, null, null, {
    checkServerIdentity: (_name, certificate) => checkServerIdentity(host, certificate),
  });
  return new grpc.Client(`dns:${address}`, credentials, options);
}
