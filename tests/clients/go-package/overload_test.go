package main

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	lockgate "lockgate.invalid/lockgate.git/clients/go"
)

// lateSocket delays what it reads.
type lateSocket struct {
	net.Conn
	delay time.Duration
}

func (s lateSocket) Read(data []byte) (int, error) {
	count, err := s.Conn.Read(data)
	time.Sleep(s.delay)
	return count, err
}

func TestAGrantThatComesTooLateServesALaterCallUnderOverload(t *testing.T) {
	const longestWait, taskCount = 500 * time.Millisecond, 50
	// A call thus learns of its grant only after it has given up.
	locks, _ := start(t, redis.Options{Dialer: func(ctx context.Context, network, address string) (net.Conn, error) {
		socket, err := new(net.Dialer).DialContext(ctx, network, address)
		return lateSocket{socket, longestWait / taskCount * 2}, err
	}})
	overloadedAt := time.Now().Add(2 * longestWait)
	var overtakerCount, lastFence atomic.Int64
	var working sync.Mutex
	work := func(lock *lockgate.Lock) {
		if !working.TryLock() || lastFence.Swap(lock.Fence()) >= lock.Fence() {
			t.Error("two calls have had the lock, or one fence")
			return
		}
		defer working.Unlock()
		time.Sleep(longestWait / 10)
		if time.Now().After(overloadedAt) && lock.Waited() < longestWait*2/3 {
			overtakerCount.Add(1)
		}
	}
	var tasks sync.WaitGroup
	for number := range taskCount {
		time.Sleep(longestWait / taskCount)
		tasks.Go(func() {
			for overtakerCount.Load() < 5 && time.Since(overloadedAt) < 3*patience {
				ctx, cancel := context.WithTimeout(t.Context(), longestWait)
				// The server knows the deadline of only half of the calls.
				if number%2 == 0 {
					cancel()
					ctx, cancel = context.WithCancel(t.Context())
					time.AfterFunc(longestWait, cancel)
				}
				lock, err := locks.Acquire(ctx, t.Name(), lockgate.WithTTL(10*time.Minute))
				cancel()
				if err == nil {
					work(lock)
					err = lock.Release()
				}
				if err != nil && !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, context.Canceled) {
					t.Error(err)
				}
			}
		})
	}
	tasks.Wait()
	if overtakerCount.Load() < 5 {
		t.Error("no call has overtaken those that were about to give up")
	}
	// A grant that no call has taken would keep the lock for its lease.
	expect(t, acquire(t, locks, lockgate.WithWait(patience)).Release())
}
