package lockgate

import (
	"slices"
	"sync"
	"time"
)

// If callers give up faster than a lock serves them, the head of its queue has always just given up. It is granted the lock and releases
// it, and by then the same is true of the next. So a grant that has come too late goes to a later call of this process.

// One missed turn is chance, and changes no order. A second one within this time is overload.
const overloadTime = time.Second

// bequest is a lock that was granted for another call, and the owner that it has.
type bequest struct {
	hold  *hold
	owner *owner
}

// heir is a call that waits for its grant, and would take that of another.
type heir struct {
	acquisition *acquisition
	calledAt    time.Time
	// It has no buffer, so a call that has stopped waiting gets nothing.
	bequests chan bequest
}

type localQueue struct {
	// Oldest first.
	heirs    []*heir
	missedAt time.Time
}

// localQueues has the heirs of each key.
type localQueues struct {
	mu    sync.Mutex
	byKey map[string]*localQueue
}

// join returns the channel on which the call may get a bequest, and the function to call at the end of its wait.
func (q *localQueues) join(a *acquisition, h *hold) (bequests <-chan bequest, leave func()) {
	key, joined := h.name.key, &heir{a, h.createdAt, make(chan bequest)}
	q.mu.Lock()
	defer q.mu.Unlock()
	queue := q.byKey[key]
	if queue == nil {
		queue = &localQueue{}
		q.byKey[key] = queue
	}
	queue.heirs = append(queue.heirs, joined)
	return joined.bequests, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		queue.heirs = slices.DeleteFunc(queue.heirs, func(other *heir) bool { return other == joined })
		if len(queue.heirs) == 0 {
			delete(q.byKey, key)
		}
	}
}

// passOn notes that the grant of missed has come too late. It returns the hold with which an heir now waits for that grant, or nil. An
// heir has waited at most half as long, and so has time left for its work.
func (q *localQueues) passOn(missed *hold, owner *owner, now time.Time) *hold {
	q.mu.Lock()
	defer q.mu.Unlock()
	queue := q.byKey[missed.name.key]
	if queue == nil {
		return nil
	}
	isOverloaded := now.Sub(queue.missedAt) < overloadTime
	queue.missedAt = now
	if !isOverloaded {
		return nil
	}
	for _, candidate := range queue.heirs {
		if now.Sub(candidate.calledAt) > now.Sub(missed.createdAt)/2 || !missed.request.hasOptionsOf(candidate.acquisition.request) {
			continue
		}
		inherited := newHold(candidate.acquisition, missed.key, missed.name)
		select {
		case candidate.bequests <- bequest{inherited, owner}:
			return inherited
		default:
		}
	}
	return nil
}
