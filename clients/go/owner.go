package lockgate

import (
	"crypto/rand"
	"encoding/hex"
	"os"
	"slices"
	"strconv"
	"sync"
)

// newOwnerName returns [PROGRAM:]HOST:PID:RANDOM. Every part comes from the system at each call, so copies of one process image differ.
func newOwnerName(program string) string {
	host, _ := os.Hostname()
	var random [8]byte
	rand.Read(random[:])
	name := host + ":" + strconv.Itoa(os.Getpid()) + ":" + hex.EncodeToString(random[:])
	if program == "" {
		return name
	}
	return program + ":" + name
}

// owner is shared by a call and all calls that are made through its lock. The server takes an owner's calls on one key for repeats, so
// they take turns at each key.
type owner struct {
	program string
	name    string

	mu sync.Mutex
	// The first turn of a key has its hold, and the others wait for that to finish.
	turns map[string][]*turn
	// The keys for which a command with this name got no reply, and could still affect a later call.
	retiredKeys map[string]bool
}

// turn is a call's place in its owner's queue for a key.
type turn struct {
	owner *owner
	key   string
	// What the call holds meanwhile, itself or by the locks that it goes through.
	within []*hold
	// Closed when it is the first.
	ready chan struct{}
}

func newOwner(program string) *owner {
	return &owner{program: program, name: newOwnerName(program), turns: map[string][]*turn{}, retiredKeys: map[string]bool{}}
}

// retire gives the later calls for these keys names of their own.
func (o *owner) retire(keys []string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, key := range keys {
		o.retiredKeys[key] = true
	}
}

func (o *owner) enqueue(key string, within []*hold) *turn {
	added := &turn{owner: o, key: key, within: within, ready: make(chan struct{})}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.turns[key] = append(o.turns[key], added)
	if len(o.turns[key]) == 1 {
		close(added.ready)
	}
	return added
}

// ownerName returns the name under which the first turn asks the server.
func (t *turn) ownerName() string {
	t.owner.mu.Lock()
	defer t.owner.mu.Unlock()
	if t.owner.retiredKeys[t.key] {
		return newOwnerName(t.owner.program)
	}
	return t.owner.name
}

func (t *turn) leave(isNameReusable bool) {
	o := t.owner
	o.mu.Lock()
	defer o.mu.Unlock()
	if !isNameReusable {
		o.retiredKeys[t.key] = true
	}
	rest := slices.DeleteFunc(o.turns[t.key], func(other *turn) bool { return other == t })
	if len(rest) == 0 {
		delete(o.turns, t.key)
		return
	}
	o.turns[t.key] = rest
	if !isClosed(rest[0].ready) {
		close(rest[0].ready)
	}
}

func (t *turn) isWithin(key string) bool {
	return slices.ContainsFunc(t.within, func(h *hold) bool { return h.key == key && !isClosed(h.ended) })
}

// isDeadlocked reports whether the key's holder waits, directly or through other turns, for a key that this call holds. The server cannot
// see such a cycle, since none of its waits gets there.
func (t *turn) isDeadlocked() bool {
	t.owner.mu.Lock()
	defer t.owner.mu.Unlock()
	awaited := []string{t.key}
	for at := 0; at < len(awaited); at++ {
		for key, turns := range t.owner.turns {
			if !slices.Contains(awaited, key) && slices.ContainsFunc(turns[1:], func(other *turn) bool { return other.isWithin(awaited[at]) }) {
				awaited = append(awaited, key)
			}
		}
	}
	return slices.ContainsFunc(awaited, t.isWithin)
}
