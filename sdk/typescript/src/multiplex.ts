// Request batching: concurrent single-key calls to one gateway share a `Multiplex` RPC.
//
// A few calls go alone and at once. While they are in flight, further calls form a group, which leaves at the next
// response, or when it is full. The group then holds back later calls until its own first response. If no response
// comes, as from a stalled shard, the group leaves after `HOLD_LIMIT_MS`, and the unanswered calls no longer count.
//
// A group carries only first attempts, so each call keeps its own retry loop, write ID, deadline and hooks. A group
// accepts no call once it is being sent, so a read never gets a result from before its start. multiplex.test.ts guards
// these rules.

import type { Attempt } from "./connection.js";
import { Interruption, NodeFailure, TransportFailure } from "./failure.js";
import type { MultiplexRequest, MultiplexResponse, SingleResult } from "./generated/nomad/v1/kv.js";
import type { SingleKeyMethod } from "./rpc.js";

export const ALONE_MAX = 4;
const HOLD_LIMIT_MS = 2;
/** Together with the next limit, this keeps a request below the node's limit of 1 MiB. */
export const GROUP_MAX_CALLS = 128;
export const SHARED_CALL_MAX_BYTES = 7 * 1024;

/** Resolves to false if the node has executed nothing because `Multiplex` is not available. */
export type SendGroup = (
  request: MultiplexRequest,
  attempt: Attempt,
  onResponse: (response: MultiplexResponse) => void,
) => Promise<boolean>;

interface SharedCall {
  readonly method: SingleKeyMethod;
  readonly request: unknown;
  readonly attempt: Attempt;
  /** Without a response, the call goes alone. */
  readonly resolve: (response?: object) => void;
  readonly reject: (error: unknown) => void;
  /** Starts the call's own time limit and its liveness tracking. */
  readonly onSent: () => void;
}

interface Group {
  readonly token: string | undefined;
  readonly calls: SharedCall[];
  readonly timer: NodeJS.Timeout;
}

export class Multiplexer {
  readonly #address: string;
  readonly #send: SendGroup;
  /** Counts the calls that hold back others. Each group replaces the counter when it leaves. */
  #inFlight = { calls: 0 };
  #filling: Group | undefined;

  constructor(address: string, send: SendGroup) {
    this.#address = address;
    this.#send = send;
  }

  async call<T>(method: SingleKeyMethod, request: unknown, attempt: Attempt, alone: () => Promise<T>): Promise<T> {
    const counter = this.#inFlight;
    if (!this.#filling && counter.calls < ALONE_MAX) {
      counter.calls += 1;
      return alone().finally(() => this.#release(counter, 1));
    }
    this.#filling ??= { token: attempt.token, calls: [], timer: setTimeout(() => this.#flush(), HOLD_LIMIT_MS) };
    if (this.#filling.token !== attempt.token) return alone();
    return ((await this.#join(this.#filling, method, request, attempt)) as T | undefined) ?? alone();
  }

  /** A call that gives up never cancels the group, because other calls depend on it. */
  async #join(group: Group, method: SingleKeyMethod, request: unknown, attempt: Attempt): Promise<object | undefined> {
    const { signal, liveness, deadline } = attempt;
    let timer: NodeJS.Timeout | undefined;
    let unmonitor: (() => void) | undefined;
    let abort = (): void => undefined;
    try {
      return await new Promise((resolve, reject) => {
        const timeOut = (what: string): void => reject(new TransportFailure(`${this.#address} ${what}`, true, true));
        const onSent = (): void => {
          timer = setTimeout(timeOut, Math.max(0, deadline - Date.now()), "did not answer in time");
          unmonitor = liveness?.track(() => timeOut("did not answer a liveness probe"));
        };
        // A call that was not sent finds its aborted signal when it tries to go alone.
        abort = () => (timer ? reject(new Interruption(signal?.reason)) : resolve(undefined));
        signal?.addEventListener("abort", abort);
        if (group.calls.push({ method, request, attempt, resolve, reject, onSent }) === GROUP_MAX_CALLS) this.#flush();
      });
    } finally {
      clearTimeout(timer);
      unmonitor?.();
      signal?.removeEventListener("abort", abort);
    }
  }

  #release(counter: { calls: number }, calls: number): void {
    counter.calls -= calls;
    if (counter === this.#inFlight) this.#flush();
  }

  #flush(): void {
    const group = this.#filling;
    if (!group) return;
    clearTimeout(group.timer);
    this.#filling = undefined;
    const calls = group.calls.filter(({ attempt }) => !attempt.signal?.aborted);
    this.#inFlight = { calls: calls.length > 1 ? ALONE_MAX : 0 };
    if (calls.length > 1) void this.#run(calls, group.token, this.#inFlight);
    else calls[0]?.resolve();
  }

  async #run(calls: SharedCall[], token: string | undefined, counter: { calls: number }): Promise<void> {
    let holds = true;
    const release = (): void => {
      if (!holds) return;
      holds = false;
      this.#release(counter, ALONE_MAX);
    };
    const now = Date.now();
    const deadline = Math.max(...calls.map(({ attempt }) => attempt.deadline));
    const onHint = calls.find(({ attempt }) => attempt.onHint)?.attempt.onHint;
    const request = {
      calls: calls.map((call) => ({
        [call.method]: call.request,
        timeoutMs: nodeTimeoutMs(call.attempt.deadline - now),
      })),
    };
    try {
      for (const call of calls) call.onSent();
      const sent = await this.#send(request, { timeoutMs: deadline - now, deadline, token, onHint }, (response) => {
        for (const hint of response.leaders) onHint?.(hint);
        for (const result of response.results) deliver(calls[result.index], result);
        release();
      });
      if (sent) throw new TransportFailure(`the response of ${this.#address} has no result for this call`, true);
      for (const call of calls) call.resolve();
    } catch (error) {
      for (const call of calls) call.reject(error);
    } finally {
      release();
    }
  }
}

function deliver(call: SharedCall | undefined, result: SingleResult): void {
  // eslint-disable-next-line @typescript-eslint/no-unsafe-enum-assignment -- the field holds a gRPC status code
  if (result.error) call?.reject(new NodeFailure(result.status, result.error));
  else if (call && result[call.method]) call.resolve(result[call.method]);
}

/** Leaves the node time to report why a call has not finished. A node does the same with a gRPC deadline. */
function nodeTimeoutMs(remainingMs: number): number {
  return Math.max(1, Math.floor(remainingMs - Math.min(100, remainingMs / 10)));
}
