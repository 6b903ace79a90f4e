// Package lockgate has Lockgate's queued, fenced locks for a client of go-redis.
//
//	locks := lockgate.New(redis.NewClient(&redis.Options{Addr: "localhost:7379"}))
//	defer locks.Close()
//
//	err := locks.Do(ctx, "orders:1", func(ctx context.Context, lock *lockgate.Lock) error {
//		return lock.Guard(ctx, "SET", "orders:1:state", "paid").Err()
//	})
package lockgate

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
)

const closedReason = "the locks are closed"

var noLogger = slog.New(slog.DiscardHandler)

// Locks takes locks for any number of goroutines. They share one connection, which has the client's settings but is not from its pool.
type Locks struct {
	client redis.UniversalClient
	prefix string
	// The first part of each owner's name, or empty.
	name   string
	logger *slog.Logger
	// It is nil if no spans are wanted.
	tracer   Tracer
	closed   chan struct{}
	sessions sessions
	queues   localQueues
	// Set at the first grant.
	clientCheck atomic.Pointer[clientCheck]

	mu   sync.Mutex
	held map[*acquisition]struct{}
	// The holds whose tasks run.
	holds map[*hold]struct{}
}

// New returns the locks of a plain, Sentinel or cluster client that is connected to Lockgate. It does no I/O.
//
// With a client that spreads its keys over separate servers, such as a ring with several shards, every call fails with [ErrInvalid].
func New(client redis.UniversalClient, options ...LocksOption) *Locks {
	l := &Locks{
		client: client, logger: noLogger, closed: make(chan struct{}),
		held: map[*acquisition]struct{}{}, holds: map[*hold]struct{}{},
		queues: localQueues{byKey: map[string]*localQueue{}},
	}
	for _, option := range options {
		option(l)
	}
	d := &dialer{client: client}
	l.sessions = sessions{regular: &session{dialer: d, logger: l.logger}, ephemeral: &session{dialer: d, logger: l.logger, isAlwaysIsolated: true}}
	return l
}

// Acquire waits for the lock until ctx ends, and renews it until its [Lock.Release]. ctx has no effect after the grant.
func (l *Locks) Acquire(ctx context.Context, key string, options ...Option) (*Lock, error) {
	return l.AcquireAll(ctx, []string{key}, options...)
}

// TryAcquire is like [Locks.Acquire], but does not wait. Its error matches [ErrTimeout] if the lock is not free.
func (l *Locks) TryAcquire(ctx context.Context, key string, options ...Option) (*Lock, error) {
	return l.Acquire(ctx, key, withoutWait(options)...)
}

func withoutWait(options []Option) []Option {
	return append([]Option{WithWait(0)}, options...)
}

// AcquireAll is like [Locks.Acquire], but gets all of the keys or none. The loss of one counts as the loss of all.
func (l *Locks) AcquireAll(ctx context.Context, keys []string, options ...Option) (*Lock, error) {
	return l.acquireAll(ctx, nil, keys, options)
}

// AcquireAny is like [Locks.Acquire], but gets the first of the keys that is free or becomes free. [Lock.Key] says which.
func (l *Locks) AcquireAny(ctx context.Context, keys []string, options ...Option) (*Lock, error) {
	r, err := newAnyRequest(keys, options)
	if err != nil {
		return nil, err
	}
	lock, err := l.acquire(ctx, nil, r)
	if err != nil {
		return nil, err
	}
	return lock, nil
}

// Do waits for the lock, calls work, and releases the lock, also after a panic. The context of work ends with ctx, or when the lock is lost.
// Do returns the error of work, joined with one that matches [ErrLost] if the lock was lost meanwhile.
func (l *Locks) Do(ctx context.Context, key string, work func(context.Context, *Lock) error, options ...Option) error {
	lock, err := l.Acquire(ctx, key, options...)
	if err != nil {
		return err
	}
	return lock.runAndRelease(ctx, work)
}

// Close ends all waits, and tells holders that their locks are lost. Each stays held until its release, and the connection closes after
// the last one. The client stays open. The error is always nil.
func (l *Locks) Close() error {
	l.mu.Lock()
	if !isClosed(l.closed) {
		close(l.closed)
	}
	held, holds := slices.Collect(maps.Keys(l.held)), maps.Clone(l.holds)
	l.mu.Unlock()
	for _, a := range held {
		a.lose(newLoss(a.keys()[0], closedReason))
		for _, h := range a.holds {
			delete(holds, h)
		}
	}
	l.sessions.regular.close()
	l.sessions.ephemeral.close()
	// The program may end next, so waits that were canceled get the time to leave their queues.
	patience := time.After(releasePatience)
	for h := range holds {
		select {
		case <-h.finished:
		case <-patience:
			return nil
		}
	}
	return nil
}

// acquireAll takes the keys through the lock of parent, unless that is nil.
func (l *Locks) acquireAll(ctx context.Context, parent *acquisition, keys []string, options []Option) (*Lock, error) {
	r, err := newRequest(keys, options)
	if err != nil {
		return nil, err
	}
	lock, err := l.acquire(ctx, parent, r)
	if err != nil {
		return nil, err
	}
	return lock, nil
}

func (l *Locks) acquire(ctx context.Context, parent *acquisition, r *request) (*Lock, *Error) {
	if l.tracer != nil {
		return l.takeWithSpans(ctx, parent, r)
	}
	return l.take(ctx, parent, r)
}

func (l *Locks) take(ctx context.Context, parent *acquisition, r *request) (*Lock, *Error) {
	calledAt := time.Now()
	if err := l.refuseClient(); err != nil {
		return nil, err.withKey(r.keys[0])
	}
	a := newAcquisition(ctx, l, parent, r)
	err := a.start(ctx)
	if err == nil {
		if err = l.awaitClientCheck(ctx, a.holds[0].name); err != nil {
			err = err.withKey(r.keys[0])
		}
	}
	if err == nil {
		err = l.remember(a)
	}
	if err != nil {
		a.end(ctx.Done())
		return nil, err
	}
	return newLock(a, time.Since(calledAt)), nil
}

func (l *Locks) remember(a *acquisition) *Error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if isClosed(l.closed) {
		return newError(closedReason, ErrCanceled).withKey(a.request.keys[0])
	}
	l.held[a] = struct{}{}
	return nil
}

func (l *Locks) forget(a *acquisition) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.held, a)
}

// startTask has the hold granted or refused, and gives up its turn at its end.
func (l *Locks) startTask(ctx context.Context, h *hold, own *turn, deadline time.Time, isStandalone bool) {
	if err := l.addHold(h); err != nil {
		h.refuse(err)
		own.leave(true)
		close(h.finished)
		return
	}
	task := &holdTask{hold: h, sessions: l.sessions, prefix: l.prefix, deadline: deadline}
	task.onFinish = func(isNameReusable bool) {
		own.leave(isNameReusable)
		l.removeHold(task.hold)
		close(task.hold.finished)
	}
	if isStandalone {
		task.chooseHold = func() *hold { return l.passOnIfLate(ctx, h, own.owner) }
	}
	task.start(ctx, l.closed)
}

// passOnIfLate returns the hold that gets the grant for h: that of an heir if the call has given up, and else h itself.
func (l *Locks) passOnIfLate(ctx context.Context, h *hold, owner *owner) *hold {
	if ctx.Err() == nil {
		return h
	}
	inherited := l.queues.passOn(h, owner, time.Now())
	if inherited == nil {
		return h
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.holds, h)
	l.holds[inherited] = struct{}{}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		h.refuse(errNotFree)
	} else {
		h.refuse(fromContext(ctx))
	}
	close(h.finished)
	return inherited
}

func (l *Locks) addHold(h *hold) *Error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if isClosed(l.closed) {
		return newError(closedReason, ErrCanceled)
	}
	l.holds[h] = struct{}{}
	l.sessions.regular.addHold()
	l.sessions.ephemeral.addHold()
	return nil
}

func (l *Locks) removeHold(h *hold) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.holds, h)
	l.sessions.regular.removeHold()
	l.sessions.ephemeral.removeHold()
}

// warnOfMistake logs a mistake in the program, which has to show without a logger too.
func (l *Locks) warnOfMistake(message string, attributes ...any) {
	logger := l.logger
	if logger == noLogger {
		logger = slog.Default()
	}
	logger.Warn(message, attributes...)
}
