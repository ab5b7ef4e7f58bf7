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

/** The client has been closed. */
export class ClosedError extends NomadError {
  override readonly name = "ClosedError";

  constructor() {
    super("the client is closed");
  }
}

/** The write may have been applied, or may still be applied. Calling again can apply it twice. */
export class UnknownOutcomeError extends NomadError {
  override readonly name = "UnknownOutcomeError";
  override readonly outcome = "unknown";
}
