// Discovery, failover and circuit breaking: the known gateways, and which one gets the next attempt.
//
// Attempts rotate over the gateways whose breaker is closed and that are not silent. Calls trigger probes and refreshes
// in the background, so an idle client has no timers and does not keep the process alive.

import { setMaxListeners } from "node:events";

import { Breaker } from "./breaker.js";
import type { Connection } from "./connection.js";
import { allows, type Context } from "./context.js";
import type { ContextSource } from "./context-source.js";
import { ATTEMPT_MAX_MS, type Clock } from "./deadline.js";
import { ClosedError } from "./errors.js";
import { NodeFailure, TransportFailure } from "./failure.js";
import type { GatewaysResponse } from "./generated/nomad/v1/kv.js";
import type { Hooks, Method } from "./hooks.js";
import { Leaders } from "./leaders.js";
import { Liveness } from "./liveness.js";
import type { Settings } from "./options.js";

/** The maximum age of the list of gateways, and of the timestamp in a new write ID. */
export const REFRESH_MS = 30_000;
/** How long other gateways are preferred to one that has reported that it reaches no quorum. */
const NO_QUORUM_PAUSE_MS = 5000;

/** What the layers of a client share. */
export interface Environment {
  context: ContextSource;
  settings: Settings;
  hooks: Required<Hooks>;
  clock: Clock;
  connect(address: string): Connection;
}

export interface Gateway {
  readonly address: string;
  readonly connection: Connection;
  readonly breaker: Breaker;
  readonly liveness: Liveness;
  probing: boolean;
  avoidedUntil: number;
}

export class GatewayPool {
  readonly leaders = new Leaders();
  readonly #env: Environment;
  readonly #closing = new AbortController();
  #gateways: Gateway[] = [];
  /** The addresses from the last response of `Gateways`. */
  #members: string[] = [];
  #turn: number;
  #refreshedAt: number;
  #seen = 0n;
  #seenAt = -Infinity;

  constructor(env: Environment) {
    this.#env = env;
    this.#updateGateways();
    this.#turn = Math.floor(env.clock.random() * this.#gateways.length);
    this.#refreshedAt = env.clock.now();
    env.context.onChange = (previous) => this.#adopt(previous);
    setMaxListeners(0, this.closed);
  }

  /** Aborts when the client is closed. */
  get closed(): AbortSignal {
    return this.#closing.signal;
  }

  get addresses(): string[] {
    return this.#gateways.map((gateway) => gateway.address);
  }

  /** The highest timestamp that a node has reported. */
  get seen(): bigint {
    return this.#seen;
  }

  get seenIsRecent(): boolean {
    return this.#env.clock.now() - this.#seenAt < REFRESH_MS;
  }

  /** Records a node's current timestamp. The timestamp of an old row would make `seen` look recent when it is not. */
  observe(ts: bigint): void {
    if (ts === 0n) return;
    if (ts > this.#seen) this.#seen = ts;
    this.#seenAt = this.#env.clock.now();
  }

  /** Applies a response of `Gateways`. */
  learn(response: GatewaysResponse): void {
    this.observe(response.seen);
    const { settings, clock } = this.#env;
    if (!settings.discovery || this.closed.aborted || response.gateways.length === 0) return;
    this.#refreshedAt = clock.now();
    this.#members = response.gateways.map(({ address }) => address);
    this.leaders.setNodes(response.gateways);
    this.#updateGateways();
  }

  /**
   * Chooses a gateway that the call has not `tried` yet, if possible. If none is healthy, it considers all. It prefers
   * the address of the `leader`, unless the last attempt there has failed.
   */
  pick(tried: Set<Gateway>, leader?: string): Gateway {
    if (this.closed.aborted) throw new ClosedError();
    this.#env.context.poll();
    const now = this.#env.clock.now();
    for (const gateway of this.#gateways) {
      const { breaker, liveness } = gateway;
      if (breaker.open ? breaker.needsProbe(now) : liveness.silent) void this.#probe(gateway);
    }
    const preferred = leader === undefined ? undefined : this.#gateways.find(({ address }) => address === leader);
    const isFit = preferred && isHealthy(preferred) && !preferred.breaker.failing && preferred.avoidedUntil <= now;
    const gateway = isFit ? preferred : this.#rotate(tried, now);
    tried.add(gateway);
    if (this.#env.settings.discovery && now - this.#refreshedAt >= REFRESH_MS) {
      this.#refreshedAt = now;
      void this.#probe(gateway);
    }
    return gateway;
  }

  /** Reports the end of an attempt to the breaker and the hooks. */
  record(gateway: Gateway, method: Method, startedAt: number, failed?: { error: unknown }): void {
    const now = this.#env.clock.now();
    const error = failed?.error;
    let code = "client";
    if (error instanceof NodeFailure) {
      code = error.report.code;
      if (error.report.reason === "no_quorum") gateway.avoidedUntil = now + NO_QUORUM_PAUSE_MS;
      this.observe(error.report.seen);
      this.recordAnswer(gateway);
    } else if (error instanceof TransportFailure) {
      code = error.timedOut ? "timeout" : "transport";
      // A healthy gateway also times out when a shard has no quorum. `Gateways` needs no quorum, so it decides.
      if (error.timedOut && error.sent && method !== "gateways") {
        void this.#probe(gateway);
      } else {
        gateway.breaker.recordFailure(now);
        if (error.timedOut) gateway.connection.reconnect();
        // The handshake may have failed because of a new CA.
        if (!error.sent) void this.#env.context.reload();
      }
    } else if (!failed) {
      this.recordAnswer(gateway);
    }
    const event = { method, gateway: gateway.address, durationMs: now - startedAt, ok: !failed };
    const message = error instanceof Error ? error.message : String(error);
    this.#env.hooks.onAttempt(failed ? { ...event, code, message } : event);
  }

  recordAnswer(gateway: Gateway): void {
    gateway.breaker.recordAnswer();
    gateway.liveness.recordResponse();
  }

  close(): void {
    this.#closing.abort();
    for (const gateway of this.#gateways) gateway.connection.close(new ClosedError());
  }

  #rotate(tried: Set<Gateway>, now: number): Gateway {
    const healthy = this.#gateways.filter(isHealthy);
    const usable = healthy.length > 0 ? healthy : this.#gateways;
    if (usable.every((gateway) => tried.has(gateway))) tried.clear();
    const untried = usable.filter((gateway) => !tried.has(gateway));
    const serving = untried.filter((gateway) => gateway.avoidedUntil <= now);
    const candidates = serving.length > 0 ? serving : untried;
    const gateway = candidates[this.#turn++ % candidates.length];
    if (gateway === undefined) throw new Error("the pool always has the context's gateways");
    return gateway;
  }

  /** The context's gateways always stay, because they may be load balancers. */
  #updateGateways(): void {
    const context = this.#env.context.current;
    const wanted = new Set([...context.gateways, ...this.#members.filter((address) => allows(context, address))]);
    const known = new Map(this.#gateways.map((gateway) => [gateway.address, gateway]));
    this.#gateways = [...wanted].map((address) => known.get(address) ?? this.#create(address));
    for (const gateway of known.values()) {
      if (!wanted.has(gateway.address)) gateway.connection.close();
    }
  }

  /** Applies a replaced context. */
  #adopt(previous: Context): void {
    if (this.closed.aborted) return;
    const context = this.#env.context.current;
    // The old members must not get the new token if the context now points somewhere else.
    if (!context.gateways.some((address) => previous.gateways.includes(address) || this.#members.includes(address))) {
      this.#members = [];
    }
    this.#refreshedAt = -Infinity;
    this.#updateGateways();
    for (const { connection } of this.#gateways) connection.setContext(context);
  }

  async #probe(gateway: Gateway): Promise<void> {
    if (gateway.probing) return;
    gateway.probing = true;
    const startedAt = this.#env.clock.now();
    const timeoutMs = Math.min(this.#env.settings.attemptTimeoutMs, ATTEMPT_MAX_MS);
    try {
      const response = await gateway.connection.unary("gateways", {}, { timeoutMs });
      if (this.#gateways.includes(gateway)) this.learn(response);
      this.record(gateway, "gateways", startedAt);
    } catch (error) {
      this.record(gateway, "gateways", startedAt, { error });
    } finally {
      gateway.probing = false;
    }
  }

  #create(address: string): Gateway {
    const { settings, hooks } = this.#env;
    const onChange = (open: boolean): void => hooks.onBreaker({ gateway: address, open });
    const breaker = new Breaker(settings.breakerThreshold, settings.breakerCooldownMs, onChange);
    const connection = this.#env.connect(address);
    const liveness = new Liveness(
      (signal) => connection.ping(signal),
      (signal) => this.#pingOther(address, signal),
    );
    return { address, connection, breaker, liveness, probing: false, avoidedUntil: -Infinity };
  }

  async #pingOther(address: string, signal: AbortSignal): Promise<boolean> {
    const others = this.#gateways.filter((gateway) => gateway.address !== address && isHealthy(gateway));
    const other = others[Math.floor(this.#env.clock.random() * others.length)];
    return other !== undefined && (await other.connection.ping(signal));
  }
}

function isHealthy(gateway: Gateway): boolean {
  return !gateway.breaker.open && !gateway.liveness.silent;
}
