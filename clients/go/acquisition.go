package lockgate

import (
	"context"
	"errors"
	"sync"
	"time"
)

// How long a caller waits for its release before that goes on in the background.
const releasePatience = 2 * time.Second

// acquisition has the holds of one call, which are granted, lost and ended together.
type acquisition struct {
	locks   *Locks
	owner   *owner
	request *request
	// Ends with a loss or the release.
	ctx    context.Context
	cancel context.CancelCauseFunc
	// Fixed once start has returned.
	holds []*hold

	leave sync.Once
	// The holds whose last user it was.
	ending []*hold

	mu   sync.Mutex
	loss *Error
}

// start takes the keys in sorted order, so that two calls cannot deadlock. end has to follow in any case.
func (a *acquisition) start(ctx context.Context) *Error {
	deadline := time.Now().Add(a.request.wait)
	if limit, ok := ctx.Deadline(); ok && limit.Before(deadline) {
		deadline = limit
	}
	for _, key := range a.request.sortedKeys() {
		if err := a.take(ctx, key, deadline); err != nil {
			return addDeadline(ctx, err).withKey(key)
		}
	}
	if err := a.findInterruption(ctx, nil); err != nil {
		return err.withKey(a.request.keys[0])
	}
	for _, h := range a.holds {
		h.startMaxHold()
	}
	return a.findLoss()
}

func (a *acquisition) take(ctx context.Context, key string, deadline time.Time) *Error {
	for {
		if err := a.findInterruption(ctx, nil); err != nil {
			return err
		}
		h, isNew := a.owner.findOrAdd(key, func(name string) *hold { return newHold(a, key, holdName{a.locks.prefix + key, name}) })
		switch {
		case isNew:
			a.holds = append(a.holds, h)
			a.locks.startTask(ctx, h, a.owner, deadline)
			if err := a.await(ctx, h, h.settled, nil); err != nil {
				return err
			}
			return h.refusal
		case h.join(a):
			a.holds = append(a.holds, h)
			if !h.request.mode.covers(a.request.mode) {
				return newError("its owner already holds it in another mode", ErrDeadlock)
			}
			return nil
		}
		// Another call of the owner is taking the key, or giving it up.
		changed := h.settled
		if isClosed(h.settled) {
			if h.refusal == nil && !isClosed(h.ended) {
				continue
			}
			changed = h.finished
		}
		if err := a.await(ctx, h, changed, time.After(time.Until(deadline))); err != nil {
			return err
		}
	}
}

func (a *acquisition) await(ctx context.Context, h *hold, done <-chan struct{}, timeout <-chan time.Time) *Error {
	select {
	case <-done:
		return nil
	case <-timeout:
		return errNotFree
	case <-ctx.Done():
	case <-a.locks.closed:
	}
	return a.findInterruption(ctx, h.lastOutage())
}

// findInterruption returns why the wait must end, or nil. outage is what has kept the call out of the queue, if anything has.
func (a *acquisition) findInterruption(ctx context.Context, outage *Error) *Error {
	switch err := ctx.Err(); {
	case errors.Is(err, context.DeadlineExceeded) && outage != nil:
		return addDeadline(ctx, outage)
	case errors.Is(err, context.DeadlineExceeded):
		return addDeadline(ctx, errNotFree)
	case err != nil:
		return newError(context.Cause(ctx).Error(), err, context.Cause(ctx))
	case isClosed(a.locks.closed):
		return newError(closedReason, ErrCanceled)
	}
	return nil
}

// addDeadline makes the error match context.DeadlineExceeded if that deadline is over. The server's timeout can arrive before the context ends.
func addDeadline(ctx context.Context, err *Error) *Error {
	if deadline, ok := ctx.Deadline(); !ok || time.Now().Before(deadline) || err.is(context.DeadlineExceeded) {
		return err
	}
	extended := *err
	extended.causes = append([]error{context.DeadlineExceeded}, err.causes...)
	return &extended
}

// end leaves the queue or gives up the locks. It waits for the server's confirmation, but no longer than until stop is closed.
func (a *acquisition) end(stop <-chan struct{}) {
	a.leave.Do(func() {
		// The work is told to stop before anybody else can get the lock.
		a.findLoss()
		a.cancel(nil)
		for _, h := range a.holds {
			if h.leave(a) {
				a.ending = append(a.ending, h)
			}
		}
		a.locks.forget(a)
	})
	patience := time.NewTimer(releasePatience)
	defer patience.Stop()
	// Several releases go in parallel, and one that can be interrupted goes in the background.
	timeout := patience.C
	if len(a.ending) > 1 || stop != nil {
		timeout = nil
	}
	for _, h := range a.ending {
		if isClosed(h.settled) && h.startRelease != nil && !h.startRelease(timeout) {
			return
		}
	}
	for _, h := range a.ending {
		select {
		case <-h.finished:
		case <-patience.C:
			return
		case <-stop:
			return
		}
	}
}

func (a *acquisition) lose(loss *Error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.loss == nil {
		a.loss = loss
		a.cancel(loss)
	}
}

func (a *acquisition) findLoss() *Error {
	if a.ctx.Err() == nil {
		for _, h := range a.holds {
			if loss := h.checkLease(); loss != nil {
				a.lose(loss)
			}
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.loss
}

func (a *acquisition) findHold(key string) *hold {
	for _, h := range a.holds {
		if h.key == key {
			return h
		}
	}
	panic("lockgate: a lock has no hold for one of its keys")
}

// endDropped ends a lock that nobody can release. The program may be at work all the same, and expect the lock to last for its TTL.
func (a *acquisition) endDropped() {
	key := a.request.keys[0]
	a.locks.warnOfMistake("a lock was dropped without a release, and ends after its TTL", "key", key, "ttl", a.request.ttl)
	time.AfterFunc(a.request.ttl, func() {
		a.lose(newLoss(key, "it was dropped without a release"))
		a.end(nil)
	})
}
