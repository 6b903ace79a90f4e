package lockgate

import (
	"context"
	"sync"
	"time"

	"lockgate.invalid/lockgate.git/clients/go/internal/resp"
)

// holdName is how the server names a hold or a waiter. The key has the prefix.
type holdName struct {
	key   string
	owner string
}

// anyKey is the key in the name of a listener that waits for any of several locks. No lock can have it.
const anyKey = "lockgate:any"

// outcome is an entry of a LOCK.POLL reply.
type outcome struct {
	event  string
	key    string
	fence  int64
	ttl    time.Duration
	reason string
	// When the poll was sent. The outcome was delivered after that.
	polledAt time.Time
}

// listener gets the outcomes of one hold on one connection.
type listener struct {
	// A hold has one call at a time, and each call has one outcome.
	outcomes chan outcome
	// A loss that does not fit is found by the next renewal.
	losses chan outcome
}

// listeners are the holds that use a connection.
type listeners struct {
	hasNewWatcher chan struct{}

	mu     sync.Mutex
	byName map[holdName]*listener
	// The holds for which the connection polls.
	watchers map[holdName]struct{}
}

func newListeners() *listeners {
	return &listeners{hasNewWatcher: make(chan struct{}, 1), byName: map[holdName]*listener{}, watchers: map[holdName]struct{}{}}
}

func (l *listeners) add(name holdName) *listener {
	added := &listener{outcomes: make(chan outcome, 1), losses: make(chan outcome, 1)}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.byName[name] = added
	return added
}

func (l *listeners) remove(name holdName) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.byName, name)
	delete(l.watchers, name)
}

func (l *listeners) isEmpty() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.byName) == 0
}

// watch has the connection poll until the listener is removed.
func (l *listeners) watch(name holdName) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.watchers[name] = struct{}{}
	offer(l.hasNewWatcher, struct{}{})
}

// awaitWatcher returns false when ctx ends.
func (l *listeners) awaitWatcher(ctx context.Context) bool {
	for ctx.Err() == nil {
		l.mu.Lock()
		hasWatcher := len(l.watchers) > 0
		l.mu.Unlock()
		if hasWatcher {
			return true
		}
		select {
		case <-l.hasNewWatcher:
		case <-ctx.Done():
		}
	}
	return false
}

func (l *listeners) deliver(entry resp.Map, polledAt time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	target := l.byName[holdName{entry.Text("key"), entry.Text("owner")}]
	if target == nil {
		target = l.byName[holdName{anyKey, entry.Text("owner")}]
	}
	if target == nil {
		return
	}
	delivered := outcome{entry.Text("event"), entry.Text("key"), entry.Int("fence"), fromMilliseconds(entry.Int("ttl")), entry.Text("reason"), polledAt}
	if delivered.event == "lost" {
		offer(target.losses, delivered)
	} else {
		offer(target.outcomes, delivered)
	}
}

// offer sends the value unless the channel is full.
func offer[T any](channel chan<- T, value T) {
	select {
	case channel <- value:
	default:
	}
}
