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
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
)

const closedReason = "the locks are closed"

var noLogger = slog.New(slog.DiscardHandler)

// Locks takes locks for any number of goroutines. They share one connection, which has the client's settings but is not from its pool.
type Locks struct {
	client redis.UniversalClient
	prefix string
	logger *slog.Logger
	closed chan struct{}

	mu sync.Mutex
	// By the shard of a ring. Any other client has one entry, for nil.
	sessions map[*redis.Client]sessions
	held     map[*acquisition]struct{}
	// The holds whose tasks run.
	holds map[*hold]struct{}
}

// New returns the locks of a plain, Sentinel, cluster or ring client that is connected to Lockgate. It does no I/O.
func New(client redis.UniversalClient, options ...LocksOption) *Locks {
	l := &Locks{
		client: client, logger: noLogger, closed: make(chan struct{}),
		sessions: map[*redis.Client]sessions{}, held: map[*acquisition]struct{}{}, holds: map[*hold]struct{}{},
	}
	for _, option := range options {
		option(l)
	}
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
	return l.acquire(ctx, newOwner(), keys, options)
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
	held, holds, all := slices.Collect(maps.Keys(l.held)), maps.Clone(l.holds), slices.Collect(maps.Values(l.sessions))
	l.mu.Unlock()
	for _, a := range held {
		a.lose(newLoss(a.request.keys[0], closedReason))
		for _, h := range a.holds {
			delete(holds, h)
		}
	}
	for _, pair := range all {
		pair.regular.close()
		pair.ephemeral.close()
	}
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

func (l *Locks) acquire(ctx context.Context, o *owner, keys []string, options []Option) (*Lock, error) {
	r, err := newRequest(keys, options)
	if err != nil {
		return nil, err
	}
	a := &acquisition{locks: l, owner: o, request: r}
	a.ctx, a.cancel = context.WithCancelCause(context.WithoutCancel(ctx))
	if err = a.start(ctx); err == nil {
		err = l.remember(a)
	}
	if err != nil {
		a.end(ctx.Done())
		return nil, err
	}
	return newLock(a), nil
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

// startTask has the hold granted or refused, and removes it from its owner at its end.
func (l *Locks) startTask(ctx context.Context, h *hold, o *owner, deadline time.Time) {
	pair, err := l.addHold(h)
	if err != nil {
		h.refuse(err)
		o.remove(h.key, true)
		close(h.finished)
		return
	}
	task := &holdTask{hold: h, sessions: pair, deadline: deadline, onFinish: func(isNameReusable bool) {
		o.remove(h.key, isNameReusable)
		l.removeHold(h, pair)
		close(h.finished)
	}}
	task.start(ctx, l.closed)
}

func (l *Locks) addHold(h *hold) (sessions, *Error) {
	client, shard := l.client, (*redis.Client)(nil)
	if ring, ok := client.(ringClient); ok {
		var err error
		if shard, err = ring.GetShardClientForKey(h.name.key); err != nil {
			return sessions{}, fromClient(err)
		}
		client = shard
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if isClosed(l.closed) {
		return sessions{}, newError(closedReason, ErrCanceled)
	}
	pair, ok := l.sessions[shard]
	if !ok {
		d := &dialer{client: client}
		pair = sessions{regular: &session{dialer: d, logger: l.logger}, ephemeral: &session{dialer: d, logger: l.logger}}
		l.sessions[shard] = pair
	}
	l.holds[h] = struct{}{}
	pair.regular.addHold()
	pair.ephemeral.addHold()
	return pair, nil
}

func (l *Locks) removeHold(h *hold, pair sessions) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.holds, h)
	pair.regular.removeHold()
	pair.ephemeral.removeHold()
}

// warnOfMistake logs a mistake in the program, which has to show without a logger too.
func (l *Locks) warnOfMistake(message string, attributes ...any) {
	logger := l.logger
	if logger == noLogger {
		logger = slog.Default()
	}
	logger.Warn(message, attributes...)
}
