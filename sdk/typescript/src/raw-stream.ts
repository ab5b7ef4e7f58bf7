// A bidirectional gRPC stream that uses `node:http2` directly, on a connection that grpc-js has established.
//
// A stream of grpc-js keeps the process alive while it is open, and drops the messages that arrive just before an error
// status. This one does neither. It shares the connection, so it has the same TLS settings, proxy and liveness probe.

import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { type ClientHttp2Session, type ClientHttp2Stream, constants, type OutgoingHttpHeaders } from "node:http2";

import * as grpc from "@grpc/grpc-js";

import { MESSAGE_MAX_BYTES } from "./channel.js";

/** Each message starts with a compression flag and its length. */
export const PREFIX_BYTES = 5;
const STREAM_CREATED = "http2.client.stream.created";
const MARKER = "nomad-connection";

/** An HTTP/2 connection, and the headers with which grpc-js makes calls on it. */
export interface Transport {
  readonly session: ClientHttp2Session;
  readonly headers: OutgoingHttpHeaders;
}

export interface StreamListener {
  onHeaders(): void;
  /** An exception ends the stream. */
  onMessage(message: Buffer): void;
  /** Called once, unless the stream is cancelled. `isRefused` means that the peer does not offer the method. */
  onEnd(reason: string, isRefused: boolean): void;
}

/**
 * Reports the transport of the call that is made with `metadata`, until the returned function is called. grpc-js does
 * not expose its connections, so a marker identifies the call among the HTTP/2 requests of the process.
 */
export function findTransport(metadata: grpc.Metadata, onFound: (transport: Transport) => void): () => void {
  const marker = Math.random().toString(36);
  const inspect = (event: unknown): void => {
    const { stream, headers } = event as { stream: ClientHttp2Stream; headers?: OutgoingHttpHeaders };
    if (!headers || String(headers[MARKER]) !== marker) return;
    const session = stream.session as ClientHttp2Session;
    // Node.js is still creating the marked request.
    queueMicrotask(() => onFound({ session, headers }));
  };
  metadata.set(MARKER, marker);
  subscribe(STREAM_CREATED, inspect);
  return () => unsubscribe(STREAM_CREATED, inspect);
}

export class RawStream {
  readonly #session: ClientHttp2Session;
  readonly #stream: ClientHttp2Stream;
  #listener: StreamListener | undefined;
  /** The start of the next message, its size, and the size at which it is worth parsing again. */
  #chunks: Buffer[] = [];
  #buffered = 0;
  #needed = PREFIX_BYTES;

  /** Throws if the connection takes no new stream. */
  constructor({ session, headers }: Transport, path: string, metadata: grpc.Metadata, listener: StreamListener) {
    this.#session = session;
    this.#listener = listener;
    this.#stream = session.request({
      ":method": "POST",
      ":path": path,
      ":authority": headers[":authority"],
      "user-agent": headers["user-agent"],
      "content-type": "application/grpc",
      te: "trailers",
      ...metadata.toHttp2Headers(),
    });
    let reason = "the stream was closed";
    let isRefused = false;
    const readStatus = (fields: NodeJS.Dict<string | string[]>): void => {
      const name = grpc.status[Number(fields["grpc-status"])] ?? "UNKNOWN";
      reason = `the stream ended with the status ${name}`;
      isRefused = name === "UNIMPLEMENTED" || name === "PERMISSION_DENIED";
    };
    this.#stream
      .on("response", (fields) => {
        const status = fields[":status"] ?? 0;
        if (status !== 200) this.#end(`the HTTP status is ${status}`, status < 500);
        else if ("grpc-status" in fields) readStatus(fields);
        else this.#listener?.onHeaders();
      })
      .on("data", (chunk: Buffer) => {
        try {
          this.#receive(chunk);
        } catch (error) {
          this.#end(`invalid response: ${String(error)}`, true);
        }
      })
      .on("trailers", readStatus)
      .on("error", (error: Error) => this.#end(error.message, false))
      .on("end", () => this.#end(reason, isRefused))
      .on("close", () => this.#end(reason, isRefused));
  }

  /** False once the connection is shutting down, even if this stream can still finish. */
  get isUsable(): boolean {
    return this.#stream.writable && !this.#session.closed;
  }

  /** Sends the message that follows `PREFIX_BYTES` unused bytes. */
  write(frame: Buffer): void {
    frame[0] = 0;
    frame.writeUInt32BE(frame.length - PREFIX_BYTES, 1);
    this.#stream.write(frame);
  }

  halfClose(): void {
    this.#stream.end();
  }

  cancel(): void {
    this.#listener = undefined;
    this.#stream.close(constants.NGHTTP2_CANCEL);
  }

  #end(reason: string, isRefused: boolean): void {
    const listener = this.#listener;
    this.cancel();
    listener?.onEnd(reason, isRefused);
  }

  #receive(chunk: Buffer): void {
    this.#chunks.push(chunk);
    this.#buffered += chunk.length;
    if (this.#buffered < this.#needed) return;
    const bytes = this.#chunks.length === 1 ? chunk : Buffer.concat(this.#chunks);
    let start = 0;
    for (;;) {
      const length = bytes.length - start < PREFIX_BYTES ? 0 : bytes.readUInt32BE(start + 1);
      if (bytes[start] || length > MESSAGE_MAX_BYTES) throw new RangeError("a message is compressed or too large");
      this.#needed = PREFIX_BYTES + length;
      if (bytes.length - start < this.#needed) break;
      this.#listener?.onMessage(bytes.subarray(start + PREFIX_BYTES, (start += this.#needed)));
    }
    this.#buffered = bytes.length - start;
    this.#chunks = this.#buffered > 0 ? [bytes.subarray(start)] : [];
  }
}
