// Errors, classified by what the caller can do about them.

package nodenomad

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "nodenomad.invalid/sdk/go/internal/nomadv1"
)

// ErrUnknownOutcome means that a write may have been applied, or may still be applied. An error that matches it matches
// no other error of this package, except [ErrAccepted] or [ErrIncompleteBatch].
var ErrUnknownOutcome = errors.New("nodenomad: the outcome of the write is unknown")

// These errors say more about a write that has had an effect. They also match [ErrUnknownOutcome], so that a program
// that does not expect them never assumes that nothing has changed.
var (
	// ErrAccepted is matched by an [*AcceptedError].
	ErrAccepted = errors.New("nodenomad: the write is accepted, but not committed yet")
	// ErrIncompleteBatch means that a batch has failed after some of its operations were, or may have been, applied.
	ErrIncompleteBatch = errors.New("nodenomad: the batch is incomplete")
)

// An error that matches one of these has changed nothing. Test for them with [errors.Is].
var (
	ErrNotFound        = errors.New("nodenomad: the key does not exist")
	ErrConditionFailed = errors.New("nodenomad: the condition does not hold")
	ErrBoundExceeded   = errors.New("nodenomad: the sum of an addition would be outside its bounds")
	ErrConflict        = errors.New("nodenomad: conflict with another write")
	ErrTooOld          = errors.New("nodenomad: the timestamp is older than the retained history")
	ErrInvalid         = errors.New("nodenomad: invalid request")
	ErrUnauthenticated = errors.New("nodenomad: not authenticated")
	ErrForbidden       = errors.New("nodenomad: permission denied")
	ErrExhausted       = errors.New("nodenomad: a rate limit, a size limit or the disk's capacity is exceeded")
	ErrUnavailable     = errors.New("nodenomad: the cluster is unavailable")
	ErrClosed          = errors.New("nodenomad: the client is closed")
	ErrUnsupported     = errors.New("nodenomad: the request needs a later release of the server")
	ErrTaken           = errors.New("nodenomad: another process has the lock or the key")
	ErrLeaseLost       = errors.New("nodenomad: the lock or registration is lost")
)

// These errors say more about an error that matches [ErrInvalid].
var (
	// ErrFeedBroken means that a feed was removed, or can no longer deliver every change.
	ErrFeedBroken = errors.New("nodenomad: the feed is broken")
	// ErrFeedMoved means that a feed is not at the start of a batch, so nothing was written. Follow the feed again.
	ErrFeedMoved = errors.New("nodenomad: the feed has moved")
)

var feedErrors = map[string]error{"feed_broken": ErrFeedBroken, "feed_moved": ErrFeedMoved}

var kinds = map[codes.Code]error{
	codes.Aborted:            ErrConflict,
	codes.OutOfRange:         ErrTooOld,
	codes.InvalidArgument:    ErrInvalid,
	codes.FailedPrecondition: ErrInvalid,
	codes.Unauthenticated:    ErrUnauthenticated,
	codes.PermissionDenied:   ErrForbidden,
	codes.ResourceExhausted:  ErrExhausted,
	codes.Unimplemented:      ErrUnsupported,
	codes.Unavailable:        ErrUnavailable,
	codes.DeadlineExceeded:   ErrUnavailable,
}

// Error describes a failed call. If the call ended with its context, the error also matches the context's error.
type Error struct {
	// Code is the node's stable name for the error, such as "not_a_number". It is empty if no node reported the error.
	Code string
	// Reason tells apart errors with the same code, such as "duplicate_value". Most errors have none.
	Reason string
	// Schema and Field name the rule that a write has violated.
	Schema, Field string
	// Message says what failed.
	Message string
	// Because lists the causes, outermost first.
	Because []string
	// Hint is a command or action that may fix the problem.
	Hint string
	// OutcomeUnknown reports that the write may have been applied. It covers all attempts of the call.
	OutcomeUnknown bool
	// Gateway is the address at which the error occurred.
	Gateway string
	// RequestID is the ID under which the node logs the request.
	RequestID string
	// Key is the key that caused a conflict or a failed increment, if the node knows it.
	Key string
	// Transaction names a transaction whose outcome is unknown, for `nomad txn outcome`.
	Transaction string

	kind       error
	cause      error
	fromNode   bool
	retryable  bool
	conclusive bool
	incomplete bool
	// tokenReplaced reports that the node has refused a token that the client no longer uses.
	tokenReplaced bool
	retryAfter    time.Duration
	seen          Timestamp
	// ticket gives the next run of a transaction its turn.
	ticket []byte
}

func (e *Error) Error() string {
	parts := append([]string{"nodenomad", e.Message}, e.Because...)
	if e.cause != nil {
		parts = append(parts, e.cause.Error())
	}
	text := strings.Join(parts, ": ")
	if e.OutcomeUnknown {
		text += "; the write may have been applied"
	}
	if e.Hint != "" {
		text += "; try: " + e.Hint
	}
	return text
}

// Is matches the errors that this package declares.
func (e *Error) Is(target error) bool {
	if e.OutcomeUnknown {
		return target == ErrUnknownOutcome || e.incomplete && target == ErrIncompleteBatch
	}
	return target == e.kind || target == ErrBoundExceeded && e.Code == "bound_exceeded" ||
		target != nil && target == feedErrors[e.Reason]
}

// As provides a [*SchemaViolationError] or a [*DuplicateError] to [errors.As], if nothing has changed.
func (e *Error) As(target any) bool {
	switch target := target.(type) {
	case **SchemaViolationError:
		if e.Reason == "schema_violation" && !e.OutcomeUnknown {
			*target = &SchemaViolationError{e.Schema, e.Field, e}
			return true
		}
	case **DuplicateError:
		if e.Reason == "duplicate_value" && !e.OutcomeUnknown {
			*target = &DuplicateError{e.Schema, e.Field, e}
			return true
		}
	}
	return false
}

// Unwrap returns the error of the context that ended the call, if any.
func (e *Error) Unwrap() error { return e.cause }

// ConditionError reports that the condition of a put or delete did not hold. It matches [ErrConditionFailed].
type ConditionError struct {
	// Current is the key's row, without its expiry time. It is nil if the key does not exist.
	Current *Row
}

func (e *ConditionError) Error() string { return ErrConditionFailed.Error() }

// Unwrap returns [ErrConditionFailed].
func (e *ConditionError) Unwrap() error { return ErrConditionFailed }

// SchemaViolationError reports that a value does not match the schema of its key. It matches [ErrInvalid].
type SchemaViolationError struct {
	Schema string
	// Field is the path of the field. It is empty for the value as a whole.
	Field  string
	source error
}

func (e *SchemaViolationError) Error() string { return fmt.Sprint(e.source) }

// Unwrap returns the node's [*Error].
func (e *SchemaViolationError) Unwrap() error { return e.source }

// DuplicateError reports that another key has the same value in a unique field. It matches [ErrInvalid].
type DuplicateError struct {
	Schema, Field string
	source        error
}

func (e *DuplicateError) Error() string { return fmt.Sprint(e.source) }

// Unwrap returns the node's [*Error].
func (e *DuplicateError) Unwrap() error { return e.source }

// AcceptedError reports that a write under a class with writes=available is durable, but not committed yet. The cluster
// will deliver it once, or move it to the dead-letter queue, so do not repeat it. It is an error because the write's
// timestamp and result are unknown. It matches [ErrAccepted] and [ErrUnknownOutcome].
type AcceptedError struct {
	// Copies is the number of nodes that store the write, 1 or 2.
	Copies int
}

func (e *AcceptedError) Error() string { return ErrAccepted.Error() }

// Is matches [ErrAccepted] and [ErrUnknownOutcome].
func (e *AcceptedError) Is(target error) bool {
	return target == ErrAccepted || target == ErrUnknownOutcome
}

// checkCommitted returns an error if a response says that its write is only accepted.
func checkCommitted(response any) error {
	if r, ok := response.(interface{ GetAcceptedCopies() uint32 }); ok && r.GetAcceptedCopies() > 0 {
		return &AcceptedError{int(r.GetAcceptedCopies())}
	}
	return nil
}

func invalid(format string, args ...any) *Error {
	return &Error{Message: fmt.Sprintf(format, args...), kind: ErrInvalid}
}

// attemptError converts the error of one attempt. Only a node's error object proves that a write was not applied: gRPC
// and proxies use the same status codes for connections that break after the request was sent.
func attemptError(err error, address string, writeSent bool) *Error {
	if failure, ok := err.(*Error); ok {
		return failure
	}
	grpcStatus := status.Convert(err)
	for _, detail := range grpcStatus.Details() {
		if e, ok := detail.(*pb.Error); ok {
			failure := errorFrom(e, address)
			failure.kind = kinds[grpcStatus.Code()]
			failure.OutcomeUnknown = writeSent && e.Outcome != pb.Outcome_OUTCOME_NOTHING_CHANGED
			return failure
		}
	}
	return &Error{
		Message:        "no response from " + address,
		Because:        []string{grpcStatus.Message()},
		OutcomeUnknown: writeSent,
		Gateway:        address,
		kind:           ErrUnavailable,
		retryable:      true,
	}
}

// errorFrom converts a node's error object. The caller sets the kind and the outcome.
func errorFrom(e *pb.Error, address string) *Error {
	return &Error{
		Code:        e.GetCode(),
		Reason:      e.GetReason(),
		Schema:      e.GetSchema(),
		Field:       e.GetField(),
		Message:     e.GetError(),
		Because:     e.GetBecause(),
		Hint:        e.GetHint(),
		Gateway:     address,
		RequestID:   e.GetRequestId(),
		Key:         string(e.GetKey()),
		Transaction: e.GetTransaction(),
		fromNode:    true,
		retryable:   e.GetRetryable(),
		conclusive:  e.GetConclusive(),
		retryAfter:  time.Duration(e.GetRetryAfterMs()) * time.Millisecond,
		seen:        Timestamp(e.GetSeen()),
		ticket:      e.GetTicket(),
	}
}
