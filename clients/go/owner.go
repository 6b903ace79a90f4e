package lockgate

import (
	"crypto/rand"
	"fmt"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
)

var (
	ownerCount  atomic.Uint64
	processName = sync.OnceValue(func() string {
		host, _ := os.Hostname()
		return fmt.Sprintf("%.32s:%d:%.16s:", host, os.Getpid(), rand.Text())
	})
)

func newOwnerName() string {
	return processName() + strconv.FormatUint(ownerCount.Add(1), 10)
}

// owner has the holds of one call, and of all calls that are made through its lock. The server takes an owner's calls on one key for
// repeats, so there is one hold for each key.
type owner struct {
	name string

	mu    sync.Mutex
	holds map[string]*hold
	// The keys for which a command with this name got no reply, and could still affect a later call.
	retiredKeys map[string]bool
}

func newOwner() *owner {
	return &owner{name: newOwnerName(), holds: map[string]*hold{}, retiredKeys: map[string]bool{}}
}

// findOrAdd returns the key's hold. If there is none, it calls create with the name to use.
func (o *owner) findOrAdd(key string, create func(name string) *hold) (found *hold, isNew bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if found := o.holds[key]; found != nil {
		return found, false
	}
	name := o.name
	if o.retiredKeys[key] {
		name = newOwnerName()
	}
	o.holds[key] = create(name)
	return o.holds[key], true
}

func (o *owner) remove(key string, isNameReusable bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.holds, key)
	if !isNameReusable {
		o.retiredKeys[key] = true
	}
}
