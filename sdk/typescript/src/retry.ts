// The retry loops for reads, writes and streams.
//
// A write is never applied twice. It is *in doubt* from the first attempt that may have been executed, and it then keeps
// its ID until it succeeds or a node's error is conclusive. Only a write that has certainly failed gets a new ID.

import type { Context } from "./context.js";
import { type Affinity, type Clock, Deadline } from "./deadline.js";
import { UnavailableError } from "./errors.js";
import { Interruption, isFailure, NodeFailure, publicError, TransportFailure, unknownOutcome } from "./failure.js";
import { type Environment, type Gateway, GatewayPool } from "./gateway-pool.js";
import { Outcome } from "./generated/nomad/v1/error.js";
import { routingKey } from "./leaders.js";
import type { CallOptions } from "./options.js";
import type { Method, Request, Response } from "./rpc.js";
import type { SnapshotHints } from "./transaction-snapshot.js";
import { WriteWindow } from "./write-window.js";

type WriteMethod = "put" | "delete" | "incr" | "add" | "txn" | "update";

/** What a repetition of a request without an ID does: nothing that matters, the same again, or something else. */
type Effect = "none" | "idempotent" | "once";

/** How a stream is started and resumed. */
export interface StreamPlan<M extends Method> {
  /** The request for everything that has not been delivered yet, or `undefined` if nothing is left. */
  request(): Request<M> | undefined;
  /** How long a healthy stream can be silent. */
  quietMs: number;
  /** Whether the stream must be resumed when the node ends it without an error. */
  endless: boolean;
  affinity?: Affinity | undefined;
}

/** The state of one call across its attempts. */
interface Call<M extends Method> {
  readonly method: M;
  readonly startedAt: number;
  readonly tried: Set<Gateway>;
  attempts: number;
  /** The gateway and the context of the latest attempt. */
  last?: { gateway: Gateway; context: Context };
  /** The context that all further attempts use, even if a new one arrives. */
  pinned?: Context | undefined;
  /** Whether each attempt waits for its timeout, even at a silent gateway. */
  patient: boolean;
  failed?: { error: unknown };
}

export class Retrier {
  readonly pool: GatewayPool;
  readonly clock: Clock;
  readonly snapshotHints: SnapshotHints = {};
  /** The source texts of the transaction closures that have conflicted. */
  readonly conflictedClosures = new Set<string>();
  readonly #env: Environment;
  readonly #window = new WriteWindow();

  constructor(env: Environment) {
    this.#env = env;
    this.clock = env.clock;
    this.pool = new GatewayPool(env);
  }

  deadline(options: CallOptions): Deadline {
    return new Deadline(this.#env.clock, this.#env.settings, options);
  }

  /** Obtains the list of gateways and a recent timestamp. */
  async refresh(deadline: Deadline): Promise<void> {
    this.pool.learn(await this.read("gateways", {}, deadline));
  }

  /** For a request whose outcome does not matter after a failure. A function builds the request of each attempt. */
  read<M extends Method>(
    method: M,
    request: Request<M> | (() => Request<M>),
    deadline: Deadline,
  ): Promise<Response<M>> {
    return this.#send(method, request, deadline, "none");
  }

  /** For a write that is safe to repeat. */
  writeIdempotent<M extends Method>(method: M, request: Request<M>, deadline: Deadline): Promise<Response<M>> {
    return this.#send(method, request, deadline, "idempotent");
  }

  /** For a write without an ID, which is repeated only if it has certainly changed nothing. */
  writeOnce<M extends Method>(method: M, request: Request<M>, deadline: Deadline): Promise<Response<M>> {
    return this.#send(method, request, deadline, "once");
  }

  /** A conflict is retried unless the request is `optimistic`, because its reads must then be repeated. */
  async write<M extends WriteMethod>(
    method: M,
    request: Omit<Request<M>, "id">,
    deadline: Deadline,
    optimistic = false,
  ): Promise<Response<M>> {
    if (!this.pool.seenIsRecent) await this.refresh(deadline);
    const call = this.#begin(method);
    let ticket = this.#window.begin(this.pool.seen);
    let inDoubt = false as boolean;
    let report: NodeFailure | undefined;
    try {
      for (;;) {
        try {
          const attempt = { ...request, id: { ...ticket.id, retry: inDoubt } } as Request<M>;
          const response = await this.#attempt(call, attempt, deadline);
          this.pool.observe(response.ts);
          return response;
        } catch (error) {
          inDoubt = isInDoubt(error, inDoubt);
          if (!isFailure(error)) throw error;
          // An ID is private to its user, so another user's token could apply the write a second time.
          call.pinned = inDoubt ? call.last?.context : undefined;
          const failure = error instanceof NodeFailure ? error : undefined;
          if (inDoubt && failure && !report?.report.transaction) report = failure;
          if (inDoubt ? failure?.isFinallyUnknown : optimistic && failure?.isConflict) throw error;
          const repeats = inDoubt || failure?.isConflict;
          if (!(await (repeats ? deadline.backOff(advisedMs(error)) : this.#recover(call, error, deadline))))
            throw error;
          if (!inDoubt) {
            ticket.release();
            ticket = this.#window.begin(this.pool.seen);
            report = undefined;
          }
        }
      }
    } catch (error) {
      throw fail(call, inDoubt ? unknownOutcome(error, report) : publicError(error));
    } finally {
      ticket.release();
      this.#end(call);
    }
  }

  /** Yields the messages of a stream, and resumes it after failures. Each outage gets the whole timeout. */
  async *stream<M extends "range" | "query" | "changes" | "followFeed" | "observeLock" | "subscribe">(
    method: M,
    plan: StreamPlan<M>,
    options: CallOptions,
  ): AsyncGenerator<Response<M>, void> {
    const call = this.#begin(method);
    let deadline = this.deadline(options);
    deadline.affinity = plan.affinity;
    try {
      for (let request = plan.request(); request !== undefined; request = plan.request()) {
        const gateway = this.#pick(call, deadline);
        const startedAt = this.#env.clock.now();
        const limits = { timeoutMs: deadline.attemptMs, signal: deadline.signal };
        let progressed = false;
        let failed: { error: unknown } | undefined;
        try {
          for await (const message of gateway.connection.stream(
            method,
            request,
            limits,
            deadline.stepMs + plan.quietMs,
          )) {
            progressed = true;
            this.pool.recordAnswer(gateway);
            yield message;
          }
          if (progressed && !plan.endless) return;
          throw new TransportFailure(`${gateway.address} ended the stream`, true);
        } catch (error) {
          failed = { error };
        } finally {
          this.pool.record(gateway, method, startedAt, failed);
        }
        if (progressed) deadline = this.deadline(options);
        if (!(await this.#recover(call, failed.error, deadline))) throw failed.error;
      }
    } catch (error) {
      throw fail(call, publicError(error));
    } finally {
      this.#end(call);
    }
  }

  async #send<M extends Method>(
    method: M,
    request: Request<M> | (() => Request<M>),
    deadline: Deadline,
    effect: Effect,
  ): Promise<Response<M>> {
    const call = this.#begin(method, effect === "once");
    let inDoubt = false as boolean;
    try {
      for (;;) {
        try {
          const attempt = typeof request === "function" ? (request as () => Request<M>)() : request;
          return await this.#attempt(call, attempt, deadline);
        } catch (error) {
          inDoubt = effect !== "none" && isInDoubt(error, inDoubt);
          if ((inDoubt && effect === "once") || !(await this.#recover(call, error, deadline))) throw error;
        }
      }
    } catch (error) {
      const report = error instanceof NodeFailure ? error : undefined;
      throw fail(call, inDoubt ? unknownOutcome(error, report) : publicError(error));
    } finally {
      this.#end(call);
    }
  }

  /** Prepares another attempt after a failed one. Returns false if none could succeed in time. */
  async #recover(call: Call<Method>, error: unknown, deadline: Deadline): Promise<boolean> {
    if (error instanceof TransportFailure) return deadline.backOff();
    if (!(error instanceof NodeFailure) || call.last === undefined) return false;
    if (error.isAccessDenied) {
      // An open stream whose token is revoked ends as `forbidden`, so both kinds of denial count.
      await this.#env.context.reload();
      return this.#env.context.current.token !== call.last.context.token;
    }
    return error.report.retryable && deadline.backOff(advisedMs(error));
  }

  async #attempt<M extends Method>(call: Call<M>, request: Request<M>, deadline: Deadline): Promise<Response<M>> {
    const { leaders } = this.pool;
    const key = this.#env.settings.discovery ? routingKey(call.method, request) : undefined;
    // A retry drops the hint, which may have caused the failure.
    if (key && call.attempts === 1) leaders.forget(key);
    const gateway = this.#pick(call, deadline, key && call.attempts === 0 ? leaders.address(key) : undefined);
    const startedAt = this.#env.clock.now();
    try {
      const liveness = call.patient ? undefined : gateway.liveness;
      const limits = {
        timeoutMs: deadline.attemptMs,
        signal: deadline.signal,
        liveness,
        token: call.last?.context.token,
        isFirst: call.attempts === 1,
        onHint: key && leaders.learn,
      };
      const response = await gateway.connection.unary(call.method, request, limits);
      this.pool.record(gateway, call.method, startedAt);
      return response;
    } catch (error) {
      call.patient ||= gateway.liveness.silent;
      this.pool.record(gateway, call.method, startedAt, { error });
      throw error;
    }
  }

  #pick(call: Call<Method>, deadline: Deadline, leader?: string): Gateway {
    deadline.signal?.throwIfAborted();
    if (deadline.remainingMs <= 0) throw new UnavailableError(`the timeout passed before ${call.method} could be sent`);
    const { affinity } = deadline;
    const gateway = this.pool.pick(call.tried, call.attempts === 0 ? (affinity?.address ?? leader) : leader);
    if (affinity) affinity.address = gateway.address;
    call.attempts += 1;
    call.last = { gateway, context: call.pinned ?? this.#env.context.current };
    return gateway;
  }

  #begin<M extends Method>(method: M, patient = false): Call<M> {
    return { method, startedAt: this.#env.clock.now(), tried: new Set(), attempts: 0, patient };
  }

  #end({ method, startedAt, attempts, failed }: Call<Method>): void {
    const durationMs = this.#env.clock.now() - startedAt;
    this.#env.hooks.onCall({ method, attempts, durationMs, ok: !failed, ...failed });
  }
}

/** Whether a write is in doubt after an attempt has thrown `error`. */
function isInDoubt(error: unknown, before: boolean): boolean {
  if (error instanceof NodeFailure) {
    return !error.report.conclusive && (before || error.report.outcome !== Outcome.OUTCOME_NOTHING_CHANGED);
  }
  return before || error instanceof Interruption || (error instanceof TransportFailure && error.sent);
}

function advisedMs(error: unknown): number {
  return error instanceof NodeFailure ? Number(error.report.retryAfterMs) : 0;
}

function fail(call: Call<Method>, error: unknown): unknown {
  call.failed = { error };
  return error;
}
