package lockgate

import (
	"context"
	"errors"
	"time"

	"github.com/redis/go-redis/v9"
)

// How long the first locks wait for the check. The client's pool can be used up, or its node frozen.
const clientCheckPatience = time.Second

var errElsewhere = newError("the client does not see the locks that are taken with its options, because SELECT or a hook sends its "+
	"commands elsewhere; use the options DB, Dialer and WithPrefix instead", ErrInvalid)

// clientCheck finds out whether the client's own commands reach the first lock, since its options reveal neither hooks nor a SELECT.
// Otherwise every guarded command would fail, and a program that reaches the same keys in another way could hold the lock too.
type clientCheck struct {
	patientUntil time.Time
	// Closed when refusal is fixed.
	done    chan struct{}
	refusal *Error
}

// refuseClient returns why the client is known to be unusable, or nil. It does no I/O.
func (l *Locks) refuseClient() *Error {
	if check := l.clientCheck.Load(); check != nil && isClosed(check.done) && check.refusal != nil {
		return check.refusal
	}
	return checkClient(l.client)
}

// awaitClientCheck starts the check on a lock that is held, unless there has been one.
func (l *Locks) awaitClientCheck(ctx context.Context, held holdName) *Error {
	if l.clientCheck.Load() == nil {
		started := &clientCheck{patientUntil: time.Now().Add(clientCheckPatience), done: make(chan struct{})}
		if l.clientCheck.CompareAndSwap(nil, started) {
			go l.runClientCheck(context.WithoutCancel(ctx), started, held)
			return started.await(ctx)
		}
	}
	return l.clientCheck.Load().await(ctx)
}

func (c *clientCheck) await(ctx context.Context) *Error {
	if c == nil {
		return nil
	}
	if !isClosed(c.done) {
		select {
		case <-c.done:
		case <-time.After(time.Until(c.patientUntil)):
			return nil
		case <-ctx.Done():
			return nil
		}
	}
	return c.refusal
}

func (l *Locks) runClientCheck(ctx context.Context, check *clientCheck, held holdName) {
	defer close(check.done)
	cmd := redis.NewCmd(ctx, "LOCK.POSITION", held.key, held.owner)
	cmd.SetFirstKeyPos(1)
	switch {
	case !errors.Is(l.client.Process(ctx, cmd), redis.Nil):
	case l.isStillHeld(held):
		check.refusal = errElsewhere
	default:
		// The lock has ended meanwhile, so the next one is used.
		l.clientCheck.Store(nil)
	}
}

// isStillHeld asks on a connection like the one that has taken the lock.
func (l *Locks) isStillHeld(held holdName) bool {
	own := &session{dialer: l.sessions.regular.dialer, logger: noLogger}
	defer own.disconnect()
	var used link
	own.move(&used, held, nil, ordinaryCall)
	if used.awaitReady() != nil {
		return false
	}
	position, _ := used.call("LOCK.POSITION", held.key, held.owner)
	return position == int64(0)
}
