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
// no other error of this package.
var ErrUnknownOutcome = errors.New("nodenomad: the outcome of the write is unknown")

// An error that matches one of these has changed nothing. Test for them with [errors.Is].
var (
	ErrNotFound        = errors.New("nodenomad: the key does not exist")
	ErrConditionFailed = errors.New("nodenomad: the condition does not hold")
	ErrConflict        = errors.New("nodenomad: conflict with another write")
	ErrTooOld          = errors.New("nodenomad: the timestamp is older than the retained history")
	ErrInvalid         = errors.New("nodenomad: invalid request")
	ErrUnauthenticated = errors.New("nodenomad: not authenticated")
	ErrForbidden       = errors.New("nodenomad: permission denied")
	ErrExhausted       = errors.New("nodenomad: a rate limit, a size limit or the disk's capacity is exceeded")
	ErrUnavailable     = errors.New("nodenomad: the cluster is unavailable")
	ErrClosed          = errors.New("nodenomad: the client is closed")
)

var kinds = map[codes.Code]error{
	codes.Aborted:            ErrConflict,
	codes.OutOfRange:         ErrTooOld,
	codes.InvalidArgument:    ErrInvalid,
	codes.FailedPrecondition: ErrInvalid,
	codes.Unauthenticated:    ErrUnauthenticated,
	codes.PermissionDenied:   ErrForbidden,
	codes.ResourceExhausted:  ErrExhausted,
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
	retryAfter time.Duration
	seen       Timestamp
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
		return target == ErrUnknownOutcome
	}
	return target == e.kind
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

func invalid(format string, args ...any) *Error {
	return &Error{Message: fmt.Sprintf(format, args...), kind: ErrInvalid}
}

// attemptError converts the error of one attempt. Only a node's error object proves that a write was not applied: gRPC
// and proxies use the same status codes for connections that break after the request was sent.
func attemptError(err error, address string, writeSent bool) *Error {
	grpcStatus := status.Convert(err)
	for _, detail := range grpcStatus.Details() {
		if e, ok := detail.(*pb.Error); ok {
			return &Error{
				Code:           e.Code,
				Reason:         e.Reason,
				Schema:         e.Schema,
				Field:          e.Field,
				Message:        e.Error,
				Because:        e.Because,
				Hint:           e.Hint,
				OutcomeUnknown: writeSent && e.Outcome != pb.Outcome_OUTCOME_NOTHING_CHANGED,
				Gateway:        address,
				RequestID:      e.RequestId,
				Key:            string(e.Key),
				Transaction:    e.Transaction,
				kind:           kinds[grpcStatus.Code()],
				fromNode:       true,
				retryable:      e.Retryable,
				conclusive:     e.Conclusive,
				retryAfter:     time.Duration(e.RetryAfterMs) * time.Millisecond,
				seen:           Timestamp(e.Seen),
			}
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
