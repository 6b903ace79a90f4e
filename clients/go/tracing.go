package lockgate

import (
	"context"
	"sync"
)

// Tracer records the wait for a lock and its hold. The module lockgateotel, in a folder of this one, has the tracer for OpenTelemetry.
type Tracer interface {
	// Start begins the span "lock.wait" or "lock.hold" below that of ctx, and returns the function that ends it. That gets the fence, or 0
	// if nothing was granted, and the failure of the wait or the loss of the lock.
	Start(ctx context.Context, name, key string) (end func(fence int64, err error))
}

// WithTracer makes each wait and each hold a span in the trace of the call's context.
func WithTracer(tracer Tracer) LocksOption {
	return func(l *Locks) { l.tracer = tracer }
}

func (l *Locks) takeWithSpans(ctx context.Context, parent *acquisition, r *request) (*Lock, *Error) {
	endWait := l.tracer.Start(ctx, "lock.wait", l.prefix+r.keys[0])
	lock, err := l.take(ctx, parent, r)
	switch {
	case err == nil:
	// A single try that finds the lock held has not failed.
	case r.wait == 0 && err.is(ErrTimeout):
		endWait(0, nil)
		return nil, err
	default:
		endWait(0, err)
		return nil, err
	}
	// The function must not refer to the lock, which could then never be found dropped.
	a, fence := lock.acquisition, lock.Fence()
	endWait(fence, nil)
	endHold := l.tracer.Start(ctx, "lock.hold", lock.Key())
	a.endSpan = sync.OnceFunc(func() {
		if loss := a.findLoss(); loss != nil {
			endHold(fence, loss)
		} else {
			endHold(fence, nil)
		}
	})
	return lock, nil
}
