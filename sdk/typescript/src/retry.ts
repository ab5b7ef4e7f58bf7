// The retry loops for reads, writes and streams.
//
// A write is never applied twice. It is *in doubt* from the first attempt that may have been executed, and it then keeps
// its ID until it succeeds or a node's error is conclusive. Only a write that has certainly failed gets a new ID.

import type { Request, Response } from "./connection.js";
import { Deadline } from "./deadline.js";
import { UnavailableError } from "./errors.js";
import {
  type Failure,
  Interruption,
  isFailure,
  NodeFailure,
  publicError,
  TransportFailure,
  unknownOutcome,
} from "./failure.js";
import { type Environment, type Gateway, GatewayPool } from "./gateway-pool.js";
import { Outcome } from "./generated/nomad/v1/error.js";
import type { Method } from "./hooks.js";
import type { CallOptions } from "./options.js";
import { WriteWindow } from "./write-window.js";

type WriteMethod = "put" | "delete" | "incr" | "txn";

/** How a stream is started and resumed. */
export interface StreamPlan<M extends Method> {
  /** The request for everything that has not been delivered yet, or `undefined` if nothing is left. */
  request(): Request<M> | undefined;
  /** How long a healthy stream can be silent. */
  quietMs: number;
  /** Whether the stream must be resumed when the node ends it without an error. */
  endless: boolean;
}

/** The state of one call across its attempts. */
interface Call<M extends Method> {
  readonly method: M;
  readonly startedAt: number;
  readonly tried: Set<Gateway>;
  attempts: number;
  /** Whether each attempt waits for its timeout, even at a silent gateway. */
  patient: boolean;
  failed?: { error: unknown };
}

export class Retrier {
  readonly pool: GatewayPool;
  readonly #env: Environment;
  readonly #window = new WriteWindow();

  constructor(env: Environment) {
    this.#env = env;
    this.pool = new GatewayPool(env);
  }

  deadline(options: CallOptions): Deadline {
    return new Deadline(this.#env.clock, this.#env.settings, options);
  }

  /** Obtains the list of gateways and a recent timestamp. */
  async refresh(deadline: Deadline): Promise<void> {
    this.pool.learn(await this.read("gateways", {}, deadline));
  }

  async read<M extends "get" | "snapshot" | "gateways">(
    method: M,
    request: Request<M>,
    deadline: Deadline,
  ): Promise<Response<M>> {
    const call = this.#begin(method);
    try {
      for (;;) {
        try {
          return await this.#attempt(call, request, deadline);
        } catch (error) {
          if (!isRetryable(error) || !(await deadline.backOff(advisedMs(error)))) throw error;
        }
      }
    } catch (error) {
      throw fail(call, publicError(error));
    } finally {
      this.#end(call);
    }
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
          if (inDoubt) {
            if (error instanceof NodeFailure && !report?.report.transaction) report = error;
          } else {
            const conflict = error instanceof NodeFailure && error.isConflict;
            if (conflict ? optimistic : !isRetryable(error)) throw error;
          }
          if (!(await deadline.backOff(advisedMs(error)))) throw error;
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

  /** A graph write has no ID, so it is repeated only if it has certainly changed nothing. */
  async writeGraph(request: Request<"graphWrite">, deadline: Deadline): Promise<Response<"graphWrite">> {
    const call = this.#begin("graphWrite");
    let inDoubt = false as boolean;
    try {
      for (;;) {
        try {
          return await this.#attempt(call, request, deadline);
        } catch (error) {
          inDoubt = isInDoubt(error, false);
          if (inDoubt || !isRetryable(error) || !(await deadline.backOff(advisedMs(error)))) throw error;
        }
      }
    } catch (error) {
      const report = error instanceof NodeFailure ? error : undefined;
      throw fail(call, inDoubt ? unknownOutcome(error, report) : publicError(error));
    } finally {
      this.#end(call);
    }
  }

  /** Yields the messages of a stream, and resumes it after failures. Each outage gets the whole timeout. */
  async *stream<M extends "range" | "query" | "changes">(
    method: M,
    plan: StreamPlan<M>,
    options: CallOptions,
  ): AsyncGenerator<Response<M>, void> {
    const call = this.#begin(method);
    let deadline = this.deadline(options);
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
        const { error } = failed;
        if (!isRetryable(error) || !(await deadline.backOff(advisedMs(error)))) throw error;
      }
    } catch (error) {
      throw fail(call, publicError(error));
    } finally {
      this.#end(call);
    }
  }

  async #attempt<M extends Method>(call: Call<M>, request: Request<M>, deadline: Deadline): Promise<Response<M>> {
    const gateway = this.#pick(call, deadline);
    const startedAt = this.#env.clock.now();
    try {
      const liveness = call.patient ? undefined : gateway.liveness;
      const limits = { timeoutMs: deadline.attemptMs, signal: deadline.signal, liveness };
      const response = await gateway.connection.unary(call.method, request, limits);
      this.pool.record(gateway, call.method, startedAt);
      return response;
    } catch (error) {
      call.patient ||= gateway.liveness.silent;
      this.pool.record(gateway, call.method, startedAt, { error });
      throw error;
    }
  }

  #pick(call: Call<Method>, deadline: Deadline): Gateway {
    deadline.signal?.throwIfAborted();
    if (deadline.remainingMs <= 0) throw new UnavailableError(`the timeout passed before ${call.method} could be sent`);
    const gateway = this.pool.pick(call.tried);
    call.attempts += 1;
    return gateway;
  }

  #begin<M extends Method>(method: M): Call<M> {
    const patient = method === "graphWrite";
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

function isRetryable(error: unknown): error is Failure {
  return error instanceof TransportFailure || (error instanceof NodeFailure && error.report.retryable);
}

function advisedMs(failure: Failure): number {
  return failure instanceof NodeFailure ? Number(failure.report.retryAfterMs) : 0;
}

function fail(call: Call<Method>, error: unknown): unknown {
  call.failed = { error };
  return error;
}
