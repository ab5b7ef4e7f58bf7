"""Errors, classified by what the caller can do about them."""

import enum
from collections.abc import Sequence
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from ._proto import error_pb2


class Outcome(enum.StrEnum):
    """What a failed call did to the data."""

    NOTHING_CHANGED = "nothing_changed"
    UNKNOWN = "unknown"


class Error(Exception):
    """The base class of all errors.

    An error means that the call changed nothing, unless it is an `UnknownOutcomeError` or `IncompleteBatchError`.

    Attributes:
        outcome: `UNKNOWN` in those two cases, and otherwise `NOTHING_CHANGED`.
        applied: For a batch: the number of its writes that are known to have taken effect.
        code: A stable name for the kind of error, such as `conflict`.
        reason: Tells apart errors with the same code, such as `duplicate_value`. Empty for most errors.
        schema: For `schema_violation` and `duplicate_value`: the name of the schema.
        field: For the same reasons: the path of the field. Empty for the value as a whole.
        because: The causes, outermost first.
        hint: A command or action that may fix the problem.
        request_id: The ID under which the node logged the request. Empty if no node reported the error.
        key: For `conflict`, `bound_exceeded`, `not_a_number` and `overflow`: the key, if it is known.
        transaction: For the unknown outcome of a transaction: the name that `nomad txn outcome` accepts, if known.
    """

    code = "internal"
    outcome = Outcome.NOTHING_CHANGED
    applied = 0
    # For a conflict: the ticket with which the next run of the transaction gets a turn.
    _ticket = b""

    def __init__(
        self,
        message: str,
        *,
        code: str = "",
        reason: str = "",
        schema: str = "",
        field: str = "",
        because: Sequence[str] = (),
        hint: str = "",
        request_id: str = "",
        key: bytes = b"",
        transaction: str = "",
    ) -> None:
        super().__init__(message)
        self.code = code or self.code
        self.reason = reason
        self.schema = schema
        self.field = field
        self.because = tuple(because)
        self.hint = hint
        self.request_id = request_id
        self.key = key
        self.transaction = transaction

    def __str__(self) -> str:
        text = ": ".join((super().__str__(), *self.because))
        return f"{text} (try: {self.hint})" if self.hint else text


class ContextError(Error):
    """The context cannot be read, or is not usable by an SDK."""

    code = "context"


class ClosedError(Error):
    """The client, transaction or batch can no longer be used."""

    code = "closed"


class InvalidRequestError(Error):
    """The request is malformed, or does not fit the stored data."""

    code = "invalid"


class SchemaViolationError(InvalidRequestError):
    """The value breaks a rule of `schema` for `field`."""


class DuplicateValueError(InvalidRequestError):
    """Another key has the same value in `field`, which is unique in `schema`."""


class BoundExceededError(InvalidRequestError):
    """The sum of an addition to `key` would be below its minimum or above its maximum."""


class FeedBrokenError(InvalidRequestError):
    """The feed was removed, or can no longer deliver every change. Create it again, and read the current data."""


class FeedMovedError(InvalidRequestError):
    """The feed is not at the start of the batch, so nothing was written. Follow the feed again."""


class UnsupportedError(Error):
    """The node, or a proxy before it, does not know this call."""

    code = "no_endpoint"


class LeaseLostError(Error):
    """A lock is no longer held."""

    code = "lease_lost"


class AlreadyRegisteredError(Error):
    """A key cannot be registered, because it has another value."""

    code = "already_registered"


class UnauthenticatedError(Error):
    """The token is missing, wrong, expired or revoked."""

    code = "unauthenticated"


class PermissionDeniedError(Error):
    """None of the user's roles allows the request."""

    code = "forbidden"


class ConflictError(Error):
    """Other writes conflicted with every attempt."""

    code = "conflict"


class HistoryExpiredError(Error):
    """The timestamp is older than the history that the cluster retains."""

    code = "too_old"


class ResourceExhaustedError(Error):
    """The request exceeds a rate limit or a size limit, or a disk is full."""

    code = "resource_exhausted"


class UnavailableError(Error):
    """No node could execute the request before its deadline."""

    code = "unavailable"


class UnknownOutcomeError(Error):
    """The write may have been applied, or may still be applied. It is applied at most once."""

    code = "unknown_outcome"
    outcome = Outcome.UNKNOWN


class IncompleteBatchError(Error):
    """A batch has failed after some of its writes. The error also has the class and the attributes of that failure."""

    outcome = Outcome.UNKNOWN

    def __reduce__(self) -> tuple[Any, ...]:
        # The combined class has no name under which `pickle` could find it.
        return _new_incomplete, (type(self).__bases__[-1], self.args[0]), vars(self)


def incomplete_batch(failure: Error, applied: int) -> Error:
    error = _new_incomplete(type(failure), f"the batch is incomplete, with at least {applied} of its writes applied")
    vars(error).update(vars(failure), applied=applied, because=(*failure.args, *failure.because))
    return error


def _new_incomplete(kind: type[Error], message: str) -> Error:
    combined: type[Error] = type(IncompleteBatchError.__name__, (IncompleteBatchError, kind), {})
    return combined(message)


_REASONS: dict[str, type[Error]] = {
    "bound_exceeded": BoundExceededError,
    "schema_violation": SchemaViolationError,
    "duplicate_value": DuplicateValueError,
    "feed_broken": FeedBrokenError,
    "feed_moved": FeedMovedError,
}
_CLASSES: dict[grpc.StatusCode, type[Error]] = {
    grpc.StatusCode.ABORTED: ConflictError,
    grpc.StatusCode.DEADLINE_EXCEEDED: UnavailableError,
    grpc.StatusCode.FAILED_PRECONDITION: InvalidRequestError,
    grpc.StatusCode.INVALID_ARGUMENT: InvalidRequestError,
    grpc.StatusCode.OUT_OF_RANGE: HistoryExpiredError,
    grpc.StatusCode.PERMISSION_DENIED: PermissionDeniedError,
    grpc.StatusCode.RESOURCE_EXHAUSTED: ResourceExhaustedError,
    grpc.StatusCode.UNAUTHENTICATED: UnauthenticatedError,
    grpc.StatusCode.UNAVAILABLE: UnavailableError,
    grpc.StatusCode.UNIMPLEMENTED: UnsupportedError,
    grpc.StatusCode.UNKNOWN: UnavailableError,
}


class AttemptError(Exception):
    """The failure of one attempt. It never reaches the application.

    `report` is the node's error object. Without one, the status came from gRPC or from a proxy, and says nothing about
    whether a write was applied.
    """

    def __init__(self, gateway: str, status: grpc.StatusCode, text: str, report: error_pb2.Error | None = None) -> None:
        super().__init__(f"{gateway}: {text}")
        self.status = status
        self.report = report
        self.retryable = report is None or report.retryable

    @classmethod
    def closed(cls, gateway: str) -> AttemptError:
        return cls(gateway, grpc.StatusCode.CANCELLED, "the connection is closed")

    @classmethod
    def stalled(cls, gateway: str) -> AttemptError:
        return cls(gateway, grpc.StatusCode.DEADLINE_EXCEEDED, "the stream stalled")

    @classmethod
    def from_grpc(cls, gateway: str, error: grpc.RpcError) -> AttemptError:
        report = None
        # The type stubs describe the metadata as objects, but the library returns pairs.
        trailers: Sequence[tuple[str, str | bytes]] = error.trailing_metadata() or ()  # type: ignore[assignment]
        for name, value in trailers:
            if name == "nomad-error-bin" and isinstance(value, bytes):
                try:
                    report = error_pb2.Error.FromString(value)
                except DecodeError:
                    report = None
        return cls(gateway, error.code(), error.details() or error.code().name, report)

    @property
    def changed_nothing(self) -> bool:
        return self.report is not None and self.report.outcome == error_pb2.OUTCOME_NOTHING_CHANGED

    @property
    def retry_after(self) -> float:
        return self.report.retry_after_ms / 1000 if self.report else 0

    def public(self) -> Error:
        """Returns the error for the application, provided that the call is known to have changed nothing."""
        if self.report is None:
            return UnavailableError("no gateway responded", because=[str(self)])
        kind = _REASONS.get(self.report.reason) or _CLASSES.get(self.status, Error)
        error = kind(
            self.report.error,
            code=self.report.code,
            reason=self.report.reason,
            schema=self.report.schema,
            field=self.report.field,
            because=self.report.because,
            hint=self.report.hint,
            request_id=self.report.request_id,
            key=self.report.key,
            transaction=self.report.transaction,
        )
        error._ticket = self.report.ticket
        return error
