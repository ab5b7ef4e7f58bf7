// The errors of the SDK, classified by what the caller can do about them.

/** What a failed call did to the data. */
export type Outcome = "nothing_changed" | "unknown";

/** What a node reported about a failure. */
export interface ErrorDetails {
  code?: string | undefined;
  reason?: string | undefined;
  schema?: string | undefined;
  field?: string | undefined;
  hint?: string | undefined;
  requestId?: string | undefined;
  key?: Buffer | undefined;
  transaction?: string | undefined;
  cause?: unknown;
}

/** A failed call. Unless it is an {@link UnknownOutcomeError}, the call changed nothing. */
export class NomadError extends Error {
  override readonly name: string = "NomadError";
  readonly outcome: Outcome = "nothing_changed";
  /** A stable name such as `not_a_number`, if a node reported the error. */
  readonly code: string | undefined;
  /** Tells apart errors with the same code, such as `duplicate_value`. Most errors have none. */
  readonly reason: string | undefined;
  /** The name of the schema that a write has violated. */
  readonly schema: string | undefined;
  /** The path of the field that violates the schema. */
  readonly field: string | undefined;
  /** A command or an action that may fix the problem. */
  readonly hint: string | undefined;
  /** The ID under which the node logged the request. */
  readonly requestId: string | undefined;
  /** The key that caused a conflict or a failed increment. */
  readonly key: Buffer | undefined;
  /** For the unknown outcome of a transaction: the name that `nomad txn outcome` accepts. */
  readonly transaction: string | undefined;

  constructor(message: string, details: ErrorDetails = {}) {
    super(message, details.cause === undefined ? undefined : { cause: details.cause });
    this.code = details.code;
    this.reason = details.reason;
    this.schema = details.schema;
    this.field = details.field;
    this.hint = details.hint;
    this.requestId = details.requestId;
    this.key = details.key;
    this.transaction = details.transaction;
  }
}

/** The context cannot be read, or does not allow a safe connection. */
export class ContextError extends NomadError {
  override readonly name = "ContextError";
}

/** The token is invalid, or its user lacks a permission. */
export class AccessError extends NomadError {
  override readonly name = "AccessError";
}

/** A transaction kept conflicting with other writes until its timeout. */
export class ConflictError extends NomadError {
  override readonly name = "ConflictError";
}

/** The timestamp of a read or a watch is older than the history that the cluster retains. */
export class HistoryExpiredError extends NomadError {
  override readonly name = "HistoryExpiredError";
}

/** No node could serve the call before its timeout. It is safe to call again. */
export class UnavailableError extends NomadError {
  override readonly name = "UnavailableError";
}

/** A value does not match the schema of its key. `schema` and `field` say where. */
export class SchemaViolationError extends NomadError {
  override readonly name = "SchemaViolationError";
}

/** Another key has the same value in a unique field, which `schema` and `field` name. */
export class DuplicateValueError extends NomadError {
  override readonly name = "DuplicateValueError";
}

/** The sum of an addition to `key` would be below its minimum or above its maximum. */
export class BoundExceededError extends NomadError {
  override readonly name = "BoundExceededError";
}

/** A lock or a registration is no longer held. */
export class LeaseLostError extends NomadError {
  override readonly name = "LeaseLostError";
}

/** The feed was removed, or can no longer deliver every change. Create it again, and read the current data. */
export class FeedBrokenError extends NomadError {
  override readonly name = "FeedBrokenError";
}

/** The feed is not at the start of the batch, so nothing was written. Follow the feed again. */
export class FeedMovedError extends NomadError {
  override readonly name = "FeedMovedError";
}

/** A key cannot be registered, because it has another value. */
export class AlreadyRegisteredError extends NomadError {
  override readonly name = "AlreadyRegisteredError";
}

/** The node's release or the cluster version lacks the call. */
export class UnsupportedError extends NomadError {
  override readonly name = "UnsupportedError";
}

/** The client has been closed. */
export class ClosedError extends NomadError {
  override readonly name = "ClosedError";

  constructor() {
    super("the client is closed");
  }
}

/** The write may have been applied, or may still be applied. Calling again can apply it twice. */
export class UnknownOutcomeError extends NomadError {
  override readonly name: string = "UnknownOutcomeError";
  override readonly outcome = "unknown";
}

/** A batch has failed after it had applied some writes. The `cause` is the error of the writes that have failed. */
export class IncompleteBatchError extends UnknownOutcomeError {
  override readonly name = "IncompleteBatchError";

  /** @param written The number of writes that are known to be committed or accepted. */
  constructor(
    readonly written: number,
    cause: unknown,
  ) {
    const message = `the batch has failed after ${written} of its writes`;
    const details: ErrorDetails = cause instanceof NomadError ? cause : {};
    super(`${message}: ${cause instanceof Error ? cause.message : String(cause)}`, { ...details, cause });
  }
}
