package lockgate

import (
	"log/slog"
	"strconv"
	"time"
)

// Option is an option of a call for a lock.
type Option func(*request)

// Priority decides which waiter is served first.
type Priority string

// The priorities, from the last to be served to the first.
const (
	Low      Priority = "low"
	Normal   Priority = "normal"
	High     Priority = "high"
	Critical Priority = "critical"
)

// WithWait bounds the wait, which otherwise only the call's context does. Zero is a single try.
func WithWait(wait time.Duration) Option {
	return func(r *request) { r.wait = wait }
}

// WithTTL sets the lease, 30 s by default. It is renewed while the lock is held, and bounds how long a crashed holder or a suspended
// leader keeps it.
func WithTTL(ttl time.Duration) Option {
	return func(r *request) { r.ttl = ttl }
}

// WithMaxHold bounds how long the lock is held. It then counts as lost, and ends a tenth of its TTL later, even if the process is suspended.
func WithMaxHold(maxHold time.Duration) Option {
	return func(r *request) { r.maxHold = maxHold }
}

// WithPriority sets the call's priority in the queue.
func WithPriority(priority Priority) Option {
	return func(r *request) { r.priority = priority }
}

// WithShared holds the lock beside other shared holders.
func WithShared() Option {
	return func(r *request) { r.mode.isShared = true }
}

// WithLimit makes it a counted lock with this many permits.
func WithLimit(limit int) Option {
	return func(r *request) { r.mode.isCounted, r.mode.limit = true, limit }
}

// WithPermits sets how many permits of a counted lock to take, 1 by default.
func WithPermits(permits int) Option {
	return func(r *request) { r.mode.permits = permits }
}

// WithMeta sets a text that LOCK.INFO and LOCK.QUEUE show.
func WithMeta(meta string) Option {
	return func(r *request) { r.meta = meta }
}

// WithSupersede gives the call a version, such as a build number. It fails with [ErrSuperseded] when one with a higher version has asked
// for the lock.
func WithSupersede(version int64) Option {
	return func(r *request) { r.version = strconv.FormatInt(version, 10) }
}

// WithEphemeral frees the lock as soon as this process dies. It is then also lost whenever its connection ends, as when its node restarts.
func WithEphemeral() Option {
	return func(r *request) { r.isEphemeral = true }
}

// LocksOption is an option of [New].
type LocksOption func(*Locks)

// WithPrefix puts prefix before each lock's key. It does not apply to the keys of a guarded command.
func WithPrefix(prefix string) LocksOption {
	return func(l *Locks) { l.prefix = prefix }
}

// WithName puts the program's name before the host and the PID in the name of each owner.
func WithName(name string) LocksOption {
	return func(l *Locks) { l.name = name }
}

// WithLogger sets the logger for reconnections, failed renewals and losses. By default they are not logged.
func WithLogger(logger *slog.Logger) LocksOption {
	return func(l *Locks) {
		if logger != nil {
			l.logger = logger
		}
	}
}
