// A client whose gateways follow a script, on a virtual clock.

import assert from "node:assert/strict";
import { setImmediate } from "node:timers/promises";

import { status as Status } from "@grpc/grpc-js";

import { Client } from "../src/client.js";
import type { Connection, Response } from "../src/connection.js";
import { ContextSource } from "../src/context-source.js";
import type { Clock } from "../src/deadline.js";
import { NodeFailure, TransportFailure } from "../src/failure.js";
import type { CollectionReadRequest, CollectionUpdateRequest } from "../src/generated/nomad/v1/collections.js";
import { Error as ErrorReport, Outcome } from "../src/generated/nomad/v1/error.js";
import * as wire from "../src/generated/nomad/v1/kv.js";
import type { AcquireLockRequest, RegisterRequest } from "../src/generated/nomad/v1/coordination.js";
import { type BreakerEvent, combineHooks, type Method } from "../src/hooks.js";
import { type ClientOptions, toSettings } from "../src/options.js";
import { Retrier } from "../src/retry.js";

export interface Sent {
  gateway: string;
  method: Method;
  time: number;
  request: Partial<
    wire.TxnRequest &
      wire.RangeRequest &
      wire.SnapshotRequest &
      wire.ChangesRequest &
      wire.BatchRequest &
      wire.IncrRequest &
      AcquireLockRequest &
      RegisterRequest &
      CollectionUpdateRequest &
      CollectionReadRequest
  >;
}

/** A response, a failure, a promise of either, or the messages of a stream, of which the last can be a failure. */
type Reply = object | object[] | (() => object);

export const lost = new TransportFailure("connection reset", true);
export const refused = new TransportFailure("connection refused", false);
export const timedOut = new TransportFailure("deadline exceeded", true, true);
export const unavailable = nodeError(Status.UNAVAILABLE, { code: "unavailable", retryable: true });
export const conflict = nodeError(Status.ABORTED, { code: "conflict", conclusive: true });
export const noEndpoint = nodeError(Status.UNIMPLEMENTED, { code: "no_endpoint" });

export function nodeError(status: Status, report: Partial<ErrorReport>): NodeFailure {
  return new NodeFailure(status, ErrorReport.create({ outcome: Outcome.OUTCOME_NOTHING_CHANGED, ...report }));
}

export class ScriptedCluster implements Clock {
  readonly client: Client;
  /** All requests except those of `Gateways`. */
  readonly sent: Sent[] = [];
  readonly breakers: BreakerEvent[] = [];
  readonly sleeps: number[] = [];
  /** Gateways that fail every request, including `Gateways`. */
  readonly broken = new Map<string, TransportFailure>();
  /** What `Gateways` reports. */
  members: string[] = [];
  seen = 100n;
  time = 0;
  readonly #replies: Reply[];

  /** Each request takes the next of the `replies`. The last one is repeated. */
  constructor(replies: Reply[], options: ClientOptions = {}) {
    this.#replies = replies;
    const retrier = new Retrier({
      context: new ContextSource({ gateways: ["127.0.0.1:1", "127.0.0.1:2"], token: "secret" }, this),
      settings: toSettings(options),
      hooks: combineHooks(
        [{ onBreaker: (event: BreakerEvent) => this.breakers.push(event) }, options.hooks ?? []].flat(),
      ),
      clock: this,
      connect: (address) => this.#connect(address),
    });
    this.client = new Client(retrier);
  }

  /** The sequence number and the `retry` flag of each attempt to write. */
  get ids(): [bigint, boolean][] {
    return this.sent.flatMap(({ request: { id } }) => (id ? [[id.sequence, id.retry]] : []));
  }

  get methods(): Method[] {
    return this.sent.map(({ method }) => method);
  }

  now(): number {
    return this.time;
  }

  async sleep(ms: number): Promise<void> {
    this.sleeps.push(ms);
    this.time += ms;
    await setImmediate();
  }

  random(): number {
    return 0;
  }

  #connect(gateway: string): Connection {
    const answer = async (method: Method, request: object): Promise<object> => {
      if (method !== "gateways") this.sent.push({ gateway, method, time: this.time, request });
      await Promise.resolve();
      const reply = await Promise.resolve(this.broken.get(gateway) ?? this.#reply(method));
      if (reply instanceof Error) throw reply;
      return reply;
    };
    return {
      unary: async <M extends Method>(method: M, request: object) => (await answer(method, request)) as Response<M>,
      async *stream<M extends Method>(method: M, request: object) {
        for (const message of (await answer(method, request)) as object[]) {
          if (message instanceof Error) throw message;
          yield message as Response<M>;
        }
      },
      ping: () => Promise.resolve(!this.broken.has(gateway)),
      reconnect: () => undefined,
      setContext: () => undefined,
      close: () => undefined,
    };
  }

  #reply(method: Method): object {
    if (method === "gateways") return { seen: this.seen, gateways: this.members.map((address) => ({ address })) };
    const reply = this.#replies.length > 1 ? this.#replies.shift() : this.#replies[0];
    assert.ok(reply);
    return typeof reply === "function" ? (reply as () => object)() : reply;
  }
}

/** A page of a range, in which each key has the value `stored`. */
export function page(at: bigint, ...keys: string[]): wire.RangeResponse {
  const rows = keys.map((key) => ({ key: Buffer.from(key), value: Buffer.from("stored"), ts: 1n }));
  return wire.RangeResponse.create({ at, rows });
}

export async function keysOf(rows: AsyncIterable<{ key: Buffer }>): Promise<string[]> {
  const keys = [];
  for await (const { key } of rows) keys.push(key.toString());
  return keys;
}

export async function collect<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

export function boundsOf(range: wire.KeyRange | undefined): string[] {
  return range ? [range.start.toString(), range.end.toString()] : [];
}
