package lockgate

import (
	"context"
	"errors"
	"fmt"
	"strings"
)

// The kinds of [Error], for [errors.Is].
var (
	// ErrTimeout means that the lock was not free in time. If a context's deadline has ended the wait, the error also matches
	// [context.DeadlineExceeded].
	ErrTimeout = errors.New("lockgate: the lock was not free in time")
	// ErrDeadlock means that the wait could never end. Release the enclosing locks and start over.
	ErrDeadlock = errors.New("lockgate: deadlock")
	// ErrCanceled means that LOCK.CANCEL or [Locks.Close] has ended the wait.
	ErrCanceled = errors.New("lockgate: the wait was canceled")
	// ErrSuperseded means that a call with a higher version has asked for the lock. See [WithSupersede].
	ErrSuperseded = errors.New("lockgate: the call is superseded")
	// ErrLost means that the lock was lost before its release, so somebody else may have worked at the same time.
	ErrLost = errors.New("lockgate: the lock is lost")
	// ErrUnavailable means that Lockgate or its upstream did not serve the call before the wait ended.
	ErrUnavailable = errors.New("lockgate: unavailable")
	// ErrUnsupportedServer means that the server is plain Redis.
	ErrUnsupportedServer = errors.New("lockgate: unsupported server")
	// ErrInvalid means that the package cannot use an argument, or the client.
	ErrInvalid = errors.New("lockgate: invalid argument")
)

// Error is the type of this package's errors. One that matches none of the kinds is a refusal by the server, such as FROZEN or NOPERM,
// or wraps the error of a canceled context.
type Error struct {
	// Key is the key of the lock, as the call has named it.
	Key string
	// Code is the first word of the server's error, if there was one.
	Code string

	text   string
	causes []error
}

func (e *Error) Error() string {
	return fmt.Sprintf("lock %q: %s", e.Key, e.text)
}

// Unwrap returns the error's kind and its causes.
func (e *Error) Unwrap() []error {
	return e.causes
}

func newError(text string, causes ...error) *Error {
	return &Error{text: text, causes: causes}
}

// withKey returns a copy, because the failure of a connection goes to the calls of many keys.
func (e *Error) withKey(key string) *Error {
	named := *e
	named.Key = key
	return &named
}

func (e *Error) is(kind error) bool {
	return e != nil && errors.Is(e, kind)
}

func (e *Error) isFrozen() bool {
	return e != nil && e.Code == "FROZEN"
}

// showsData reports whether the key holds something that is no lock, so that nobody holds it.
func (e *Error) showsData() bool {
	return e != nil && (e.Code == "WRONGTYPE" || e.Code == "ERR" && strings.HasSuffix(e.text, " is not a lock"))
}

func fromReply(text string) *Error {
	err := newError(text)
	err.Code, _, _ = strings.Cut(text, " ")
	switch err.Code {
	case "UNAVAILABLE", "NOREPLICAS", "LOADING", "BUSY", "READONLY", "MASTERDOWN", "CLUSTERDOWN", "TRYAGAIN":
		err.causes = []error{ErrUnavailable}
	case "DEADLOCK":
		err.causes = []error{ErrDeadlock}
	case "SUPERSEDED":
		err.causes = []error{ErrSuperseded}
	case "ERR":
		if strings.HasPrefix(text, "ERR max number of clients") {
			err.causes = []error{ErrUnavailable}
		}
	}
	return err
}

func fromContext(ctx context.Context) *Error {
	return newError(context.Cause(ctx).Error(), ctx.Err(), context.Cause(ctx))
}

// fromClient converts an error of go-redis or of a socket.
func fromClient(cause error) *Error {
	if err, ok := errors.AsType[*Error](cause); ok {
		return err
	}
	var reply interface {
		error
		RedisError()
	}
	if errors.As(cause, &reply) {
		return fromReply(reply.Error())
	}
	return newError("the connection to Lockgate failed: "+cause.Error(), ErrUnavailable, cause)
}
