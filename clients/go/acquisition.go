package lockgate

import (
	"context"
	"errors"
	"slices"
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
	// The holds of the locks that the call goes through. Only these can be entered again.
	enclosing []*hold
	// Its owner is used for one exclusive lock and nothing else, so its grant and that of a like call are interchangeable.
	isStandalone bool
	// Fixed once start has returned.
	holds []*hold

	// Ends the span of the hold, at its first call. It is nil without a tracer.
	endSpan func()

	leave sync.Once
	// The holds whose last user it was.
	ending []*hold

	mu   sync.Mutex
	loss *Error
}

func newAcquisition(ctx context.Context, l *Locks, parent *acquisition, r *request) *acquisition {
	a := &acquisition{locks: l, request: r}
	a.ctx, a.cancel = context.WithCancelCause(context.WithoutCancel(ctx))
	if parent == nil {
		a.owner = newOwner(l.name)
		a.isStandalone = len(r.keys) == 1 && r.mode.isExclusive() && !r.isLeadership && !r.isAny
	} else {
		a.owner, a.enclosing = parent.owner, parent.listHeld()
	}
	return a
}

// listHeld returns the holds of the call and of the locks that it goes through.
func (a *acquisition) listHeld() []*hold {
	return slices.DeleteFunc(slices.Concat(a.enclosing, a.holds), func(h *hold) bool { return isClosed(h.ended) })
}

// start takes the keys in sorted order, so that two calls cannot deadlock. end has to follow in any case.
func (a *acquisition) start(ctx context.Context) *Error {
	deadline := time.Now().Add(a.request.wait)
	if limit, ok := ctx.Deadline(); ok && limit.Before(deadline) {
		deadline = limit
	}
	take, keys := a.take, a.request.sortedKeys()
	if a.request.isAny {
		take, keys = a.takeAny, a.request.keys[:1]
	}
	for _, key := range keys {
		if err := take(ctx, key, deadline); err != nil {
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
	if err := a.findInterruption(ctx, nil); err != nil {
		return err
	}
	for _, h := range a.enclosing {
		if h.key == key && h.join(a) {
			a.holds = append(a.holds, h)
			if !h.request.mode.covers(a.request.mode) {
				return newError("its owner already holds it in another mode", ErrDeadlock)
			}
			return nil
		}
	}
	own, err := a.awaitTurn(ctx, key, deadline)
	if err != nil {
		return err
	}
	h := newHold(a, key, holdName{a.locks.prefix + key, own.ownerName()})
	a.holds = append(a.holds, h)
	a.locks.startTask(ctx, h, own, deadline, a.isStandalone)
	return a.awaitOutcome(ctx, h)
}

// takeAny asks for all keys of the request in one hold. The call has an owner of its own.
func (a *acquisition) takeAny(ctx context.Context, firstKey string, deadline time.Time) *Error {
	if err := a.findInterruption(ctx, nil); err != nil {
		return err
	}
	// The release may have to name all of the keys, and must not end a nested lock.
	a.owner.retire(a.request.keys)
	h := newHold(a, firstKey, holdName{a.locks.prefix + firstKey, a.owner.name})
	a.holds = append(a.holds, h)
	a.locks.startTask(ctx, h, a.owner.enqueue(anyKey, nil), deadline, false)
	return a.awaitOutcome(ctx, h)
}

// keys returns the keys of a call that has got its lock, in the order of the call.
func (a *acquisition) keys() []string {
	if a.request.isAny {
		return []string{a.holds[0].key}
	}
	return a.request.keys
}

// awaitTurn waits until no other call of the owner has the key. A call that cannot or need not wait for that takes a new owner.
func (a *acquisition) awaitTurn(ctx context.Context, key string, deadline time.Time) (*turn, *Error) {
	own := a.owner.enqueue(key, a.listHeld())
	if !isClosed(own.ready) && a.request.mode.isExclusive() && time.Now().Before(deadline) {
		if own.isDeadlocked() {
			own.leave(true)
			return nil, newError("its holder waits for a lock that this call goes through", ErrDeadlock)
		}
		select {
		case <-own.ready:
		case <-time.After(time.Until(deadline)):
		case <-ctx.Done():
		case <-a.locks.closed:
		}
		// After a timeout the call tries once, because only the server knows whether the lock is busy or frozen.
		if err := a.findInterruption(ctx, nil); err != nil && !err.is(ErrTimeout) {
			own.leave(true)
			return nil, err
		}
	}
	if isClosed(own.ready) {
		return own, nil
	}
	own.leave(true)
	a.owner = newOwner(a.locks.name)
	return a.owner.enqueue(key, nil), nil
}

func (a *acquisition) awaitOutcome(ctx context.Context, h *hold) *Error {
	var bequests <-chan bequest
	if a.isStandalone && !isClosed(h.settled) {
		var leave func()
		bequests, leave = a.locks.queues.join(a, h)
		defer leave()
	}
	select {
	case <-h.settled:
		return h.refusal
	case inherited := <-bequests:
		h.leave(a)
		a.owner, a.holds = inherited.owner, []*hold{inherited.hold}
		<-inherited.hold.settled
		return nil
	case <-ctx.Done():
	case <-a.locks.closed:
	}
	// The server's wait ends with the context's, and its reply says whether the lock is frozen. The time for that is counted in steps,
	// so that a pause of the process does not use it up.
	for step := 0; step < int(retryGrace/stallRecheck) && errors.Is(ctx.Err(), context.DeadlineExceeded) && h.expectsReply(); step++ {
		sleep(stallRecheck, h.settled)
		if isClosed(h.settled) {
			return h.refusal
		}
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
		return fromContext(ctx)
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

// release ends a call that has got its lock.
func (a *acquisition) release() {
	a.end(nil)
	if a.endSpan != nil {
		a.endSpan()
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
	key := a.keys()[0]
	a.locks.warnOfMistake("a lock was dropped without a release, and ends after its TTL", "key", key, "ttl", a.request.ttl)
	time.AfterFunc(a.request.ttl, func() {
		a.lose(newLoss(key, "it was dropped without a release"))
		a.release()
	})
}
