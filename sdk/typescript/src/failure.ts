// Why one attempt failed. The retry loop decides from this what the whole call reports.

import { status as Status } from "@grpc/grpc-js";

import {
  AccessError,
  BoundExceededError,
  ConflictError,
  DuplicateValueError,
  type ErrorDetails,
  FeedBrokenError,
  FeedMovedError,
  HistoryExpiredError,
  NomadError,
  SchemaViolationError,
  UnavailableError,
  UnknownOutcomeError,
  UnsupportedError,
} from "./errors.js";
import { type Error as ErrorReport, Outcome } from "./generated/nomad/v1/error.js";

/** A node answered with its error object. */
export class NodeFailure extends Error {
  override readonly name = "NodeFailure";

  constructor(
    readonly status: Status,
    readonly report: ErrorReport,
  ) {
    super([report.error, ...report.because].join(": "));
  }

  get isConflict(): boolean {
    return this.report.code === "conflict";
  }

  get isAccessDenied(): boolean {
    return this.status === Status.UNAUTHENTICATED || this.status === Status.PERMISSION_DENIED;
  }

  /** Whether the node's release lacks the method. */
  get isUnsupported(): boolean {
    return this.report.code === "no_endpoint";
  }

  /** Whether the outcome is unknown, and no retry can determine it. */
  get isFinallyUnknown(): boolean {
    return this.report.outcome === Outcome.OUTCOME_UNKNOWN && !this.report.retryable;
  }
}

/** No node answered. If the request was `sent`, a node may have executed it. */
export class TransportFailure extends Error {
  override readonly name = "TransportFailure";

  constructor(
    message: string,
    readonly sent: boolean,
    readonly timedOut = false,
  ) {
    super(message);
  }
}

/** The caller's signal, or closing the client, ended an attempt whose request had been sent. */
export class Interruption extends Error {
  override readonly name = "Interruption";

  constructor(readonly reason: unknown) {
    super("the call was interrupted");
  }
}

export type Failure = NodeFailure | TransportFailure;

export function isFailure(error: unknown): error is Failure {
  return error instanceof NodeFailure || error instanceof TransportFailure;
}

/** The tickets of conflicts, with which the next run of a transaction gets a turn. */
export const tickets = new WeakMap<NomadError, Buffer>();

/** The error of a call that changed nothing. Anything other than a failed attempt is returned as it is. */
export function publicError(error: unknown): unknown {
  if (error instanceof Interruption) return error.reason;
  if (error instanceof TransportFailure) return new UnavailableError(error.message);
  if (!(error instanceof NodeFailure)) return error;
  const converted = new (errorClass(error))(error.message, details(error));
  if (error.isConflict) tickets.set(converted, error.report.ticket);
  return converted;
}

/** The error of a write that is still in doubt. `report` is the most informative failure of its attempts. */
export function unknownOutcome(error: unknown, report: NodeFailure | undefined): UnknownOutcomeError {
  // The cause must not be one of our errors, whose `outcome` would say that nothing changed.
  const cause = error instanceof Interruption ? error.reason : error;
  const reason = cause instanceof Error ? cause.message : String(cause);
  return new UnknownOutcomeError(`the write may or may not have been applied: ${reason}`, {
    ...(report && details(report)),
    cause: cause instanceof NomadError ? undefined : cause,
  });
}

function errorClass(failure: NodeFailure): typeof NomadError {
  if (failure.isConflict) return ConflictError;
  if (failure.isAccessDenied) return AccessError;
  if (failure.isUnsupported || failure.report.code === "cluster_version") return UnsupportedError;
  if (failure.report.reason === "schema_violation") return SchemaViolationError;
  if (failure.report.reason === "duplicate_value") return DuplicateValueError;
  if (failure.report.reason === "feed_broken") return FeedBrokenError;
  if (failure.report.reason === "feed_moved") return FeedMovedError;
  if (failure.report.reason === "bound_exceeded") return BoundExceededError;
  switch (failure.status) {
    case Status.OUT_OF_RANGE:
      return HistoryExpiredError;
    case Status.UNAVAILABLE:
    case Status.DEADLINE_EXCEEDED:
      return UnavailableError;
    default:
      return NomadError;
  }
}

/** The node's own hint in these cases is meant for the authors of a client. */
function hint({ report, isUnsupported }: NodeFailure): string | undefined {
  if (report.reason === "accepted") return "do not repeat the write; pass `allowAccepted: true` to get it as a result";
  return isUnsupported ? "upgrade the nodes; `nomad upgrade` shows their releases" : report.hint || undefined;
}

function details(failure: NodeFailure): ErrorDetails {
  const { report } = failure;
  return {
    code: report.code,
    hint: hint(failure),
    reason: report.reason || undefined,
    schema: report.schema || undefined,
    field: report.field || undefined,
    requestId: report.requestId || undefined,
    key: report.key.length > 0 ? report.key : undefined,
    transaction: report.transaction || undefined,
  };
}
