// Turns: after a conflict, the next run of a transaction waits until it has the keys to itself.
//
// A conflict carries a ticket. The run's first snapshot request redeems it, and its commit ends the turn. See
// `SnapshotRequest` in kv.proto.

import { randomBytes } from "node:crypto";

import type { Deadline } from "./deadline.js";
import { ConflictError, HistoryExpiredError, UnavailableError } from "./errors.js";
import { tickets } from "./failure.js";
import { SnapshotRequest, type SnapshotResponse, TxnRequest } from "./generated/nomad/v1/kv.js";
import type { Retrier } from "./retry.js";

/** A commit with less time than this would probably time out, and turn a conflict into an unknown outcome. */
const COMMIT_MIN_MS = 100;
/** A turn ends by itself, so its release is not worth a long wait. */
const RELEASE_MS = 500;
const CLOSURES_MAX = 1024;
const PROCESS = randomBytes(8).readBigUInt64BE() | 1n;
const NO_TICKET = Buffer.alloc(0);

/** The conflicts and the current turn of one transaction. */
export class Turn {
  /** Set until the run's turn has come or is declined. */
  mustAsk: boolean;
  /** Whether the closure has used `tx.at`, so that its snapshot cannot wait for its first read. */
  usesTimestamp = false;
  readonly #retrier: Retrier;
  readonly #deadline: Deadline;
  /** The source text is all that the closures of one place in a program have in common. */
  readonly #source: string;
  #conflict: ConflictError | undefined;
  #ticket: Buffer = NO_TICKET;
  #at = 0n;

  constructor(retrier: Retrier, deadline: Deadline, source: string) {
    this.#retrier = retrier;
    this.#deadline = deadline;
    this.#source = source;
    // A closure that has never conflicted may only read, so it must not wait.
    this.mustAsk = retrier.conflictedClosures.has(source);
  }

  /** Sends a snapshot request. The first one of a run waits for the turn. */
  async snapshot(fields: Partial<SnapshotRequest>, deadline: Deadline): Promise<SnapshotResponse> {
    for (;;) {
      const asking = this.mustAsk ? { ticket: this.#ticket, client: PROCESS } : undefined;
      const response = await this.#retrier.read("snapshot", SnapshotRequest.create({ ...fields, ...asking }), deadline);
      if (!asking) return response;
      [this.#ticket, this.#at, this.mustAsk] = [response.ticket, response.at, response.queued];
      if (!response.queued) return response;
      const key = fields.reading?.[0]?.start;
      this.#conflict ??= new ConflictError("other transactions came first", { code: "conflict", key });
    }
  }

  /** Returns the commit timestamp, or `undefined` if the closure must run again. */
  async commit(request: TxnRequest): Promise<bigint | undefined> {
    if (this.#conflict && this.#deadline.remainingMs < COMMIT_MIN_MS) throw this.#conflict;
    try {
      const complete = { ...request, ticket: this.#takeHeldTicket() };
      return (await this.#retrier.write("txn", complete, this.#deadline, true)).ts;
    } catch (error) {
      if (error instanceof ConflictError) this.#record(error);
      else if (!(error instanceof HistoryExpiredError)) throw error;
      const hasTime = this.#ticket.length > 0 ? this.#deadline.remainingMs > 0 : await this.#deadline.backOff();
      if (!hasTime) throw error;
      return undefined;
    }
  }

  /** Releases a turn that no commit has ended. */
  async end(): Promise<void> {
    if (this.usesTimestamp) this.#retrier.conflictedClosures.delete(this.#source);
    const ticket = this.#takeHeldTicket();
    if (ticket.length === 0) return;
    const deadline = this.#retrier.deadline({ timeoutMs: RELEASE_MS });
    deadline.affinity = this.#deadline.affinity;
    await this.#retrier.read("txn", TxnRequest.create({ at: this.#at, ticket }), deadline).catch(() => undefined);
  }

  /** Returns the conflict in place of a timeout that it has caused, and any other error as it is. */
  explain(error: unknown): unknown {
    const isLate = error instanceof UnavailableError && this.#deadline.remainingMs < COMMIT_MIN_MS;
    return isLate ? (this.#conflict ?? error) : error;
  }

  #record(conflict: ConflictError): void {
    this.#conflict = conflict;
    this.#ticket = tickets.get(conflict) ?? NO_TICKET;
    this.mustAsk = this.#ticket.length > 0;
    const closures = this.#retrier.conflictedClosures;
    if (closures.size >= CLOSURES_MAX) closures.clear();
    if (this.mustAsk) closures.add(this.#source);
  }

  #takeHeldTicket(): Buffer {
    const ticket = this.#ticket;
    this.#ticket = NO_TICKET;
    return this.mustAsk ? NO_TICKET : ticket;
  }
}
