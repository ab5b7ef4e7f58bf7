// Package nodenomad is the Go client of NodeNomad, a distributed key-value database.
//
// [LoadConfig] reads a context file, and [Connect] returns a [Client], which is safe for concurrent use. Keys are
// strings and values are byte slices. Both can hold any bytes.
//
// # Retries
//
// A call is retried at other gateways, with exponential backoff, until its deadline. The client never applies a write
// twice: a write either carries an ID by which the cluster recognizes a retry, or is not repeated once it is in doubt.
//
// # Errors
//
// A write that returns an error has changed nothing, unless the error matches [ErrUnknownOutcome]. Check for that
// error before you repeat a write. It can also result from canceling a write's context. [errors.As] with an [*Error]
// gives the details that the node reported.
//
// Under a data class with writes=available, a write that is durable but not committed yet returns an [*AcceptedError].
package nodenomad
