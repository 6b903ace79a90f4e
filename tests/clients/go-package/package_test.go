package main

// What is special to Go. check_packages.py runs these tests, and gives them a node.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/redis/go-redis/v9"

	lockgate "lockgate.invalid/lockgate.git/clients/go"
)

func nodeAddress(t *testing.T) string {
	address := os.Getenv("NODE_ADDRESS")
	if address == "" {
		t.Skip("NODE_ADDRESS is not set")
	}
	return address
}

func start(t *testing.T, options redis.Options) (*lockgate.Locks, *redis.Client) {
	t.Helper()
	options.Addr = nodeAddress(t)
	client := redis.NewClient(&options)
	locks := lockgate.New(client, lockgate.WithLogger(slog.New(slog.NewTextHandler(t.Output(), nil))))
	t.Cleanup(func() { expect(t, errors.Join(locks.Close(), client.Close(), awaitNoGoroutines())) })
	return locks, client
}

// expect fails unless err matches all kinds, or is nil if there are none.
func expect(t *testing.T, err error, kinds ...error) {
	t.Helper()
	if len(kinds) == 0 && err != nil || slices.ContainsFunc(kinds, func(kind error) bool { return !errors.Is(err, kind) }) {
		t.Fatalf("expected %v, but got %v", kinds, err)
	}
}

func eventually(t *testing.T, description string, condition func() bool) {
	t.Helper()
	for start := time.Now(); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Since(start) > patience {
			t.Fatal("timed out waiting until", description)
		}
	}
}

func acquire(t *testing.T, locks *lockgate.Locks, options ...lockgate.Option) *lockgate.Lock {
	t.Helper()
	lock, err := locks.Acquire(t.Context(), t.Name(), options...)
	expect(t, err)
	return lock
}

func isFree(t *testing.T, locks *lockgate.Locks) bool {
	holders, err := locks.Holders(t.Context(), t.Name())
	return err == nil && len(holders) == 0
}

func TestACanceledContextGetsNoFreeLock(t *testing.T) {
	locks, _ := start(t, redis.Options{})
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := locks.Acquire(ctx, t.Name())
	expect(t, err, context.Canceled)
}

func TestADeadlineEndsTheWait(t *testing.T) {
	locks, _ := start(t, redis.Options{})
	lock := acquire(t, locks)
	defer lock.Release()
	// A deadline that passed before the node had answered would give ErrUnavailable.
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	_, err := locks.Acquire(ctx, t.Name())
	expect(t, err, context.DeadlineExceeded)
	expect(t, err, lockgate.ErrTimeout)
	if named, ok := errors.AsType[*lockgate.Error](err); !ok || named.Key != t.Name() {
		t.Fatalf("the error does not name the key: %v", err)
	}
	_, err = locks.TryAcquire(t.Context(), t.Name())
	expect(t, err, lockgate.ErrTimeout)
}

func TestADeadlineReportsAFreezeToEveryCallThroughALock(t *testing.T) {
	locks, client := start(t, redis.Options{})
	outer := acquire(t, locks)
	defer outer.Release()
	expect(t, client.Do(t.Context(), "LOCK.FREEZE", "cold:*", "incident").Err())
	eventually(t, "the freeze applies", func() bool {
		info, _ := client.Do(t.Context(), "LOCK.INFO", "cold:1").Result()
		return info.(map[any]any)["frozen_reason"] != nil
	})
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	results := make(chan error, 3)
	for range cap(results) {
		go func() {
			_, err := outer.Acquire(ctx, "cold:1")
			results <- err
		}()
	}
	for range cap(results) {
		err := <-results
		expect(t, err, context.DeadlineExceeded)
		if refusal, _ := errors.AsType[*lockgate.Error](err); refusal.Code != "FROZEN" || errors.Is(err, lockgate.ErrTimeout) {
			t.Fatal(err)
		}
	}
}

func TestGoroutinesThatGoThroughALeadershipTakeTurns(t *testing.T) {
	locks, _ := start(t, redis.Options{})
	var inside atomic.Int64
	fences := make(chan int64, 6)
	expect(t, locks.Lead(t.Context(), t.Name(), "ann", func(ctx context.Context, leader *lockgate.Lock) error {
		results := make(chan error, cap(fences))
		for range cap(fences) {
			go func() {
				results <- leader.Do(ctx, "lock:env1", func(ctx context.Context, lock *lockgate.Lock) error {
					defer inside.Add(-1)
					if inside.Add(1) != 1 || lock.Owner() != leader.Owner() {
						return errors.New("it is not alone, or has another owner")
					}
					fences <- lock.Fence()
					// Its own key and the leadership are entered again.
					again, err := lock.AcquireAll(ctx, []string{"lock:env1", t.Name()})
					if err != nil {
						return err
					}
					return again.Release()
				})
			}()
		}
		for range cap(fences) {
			expect(t, <-results)
		}
		return nil
	}))
	for previous := <-fences; len(fences) > 0; {
		fence := <-fences
		if fence <= previous {
			t.Fatal("the fence", fence, "follows", previous)
		}
		previous = fence
	}
}

func TestACycleOfCallsThroughOneLockIsADeadlock(t *testing.T) {
	locks, _ := start(t, redis.Options{})
	outer := acquire(t, locks)
	defer outer.Release()
	keys := []string{"cycle:left", "cycle:right"}
	var held []*lockgate.Lock
	for _, key := range keys {
		lock, err := outer.Acquire(t.Context(), key)
		expect(t, err)
		held = append(held, lock)
	}
	results := make(chan error, len(held))
	for at, lock := range held {
		go func() {
			err := lock.Do(t.Context(), keys[1-at], func(context.Context, *lockgate.Lock) error { return nil })
			results <- errors.Join(err, lock.Release())
		}()
	}
	expect(t, errors.Join(<-results, <-results), lockgate.ErrDeadlock)
}

func TestLeadReturnsTheErrorOfItsWorkOrItsContext(t *testing.T) {
	locks, _ := start(t, redis.Options{})
	own := errors.New("own")
	fail := func(context.Context, *lockgate.Lock) error { return own }
	expect(t, locks.Lead(t.Context(), t.Name(), "ann", fail), own)
	expect(t, locks.Lead(t.Context(), t.Name(), "ann", fail, lockgate.WithShared()), lockgate.ErrInvalid)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	expect(t, locks.Lead(ctx, t.Name(), "ann", func(context.Context, *lockgate.Lock) error {
		for leader, err := range locks.Observe(ctx, t.Name()) {
			if err != nil {
				expect(t, err, context.Canceled)
				return own
			}
			if leader == nil || leader.Value != "ann" {
				t.Fatal("the leader is", leader)
			}
			cancel()
		}
		return nil
	}), context.Canceled, own)
	eventually(t, "the lock is free", func() bool { return isFree(t, locks) })
}

func TestTheContextOfALockOutlastsThatOfItsCallAndEndsWithItsRelease(t *testing.T) {
	type name struct{}
	locks, _ := start(t, redis.Options{})
	ctx, cancel := context.WithCancel(context.WithValue(t.Context(), name{}, "ann"))
	lock, err := locks.Acquire(ctx, t.Name())
	cancel()
	expect(t, errors.Join(err, lock.Context().Err()))
	if lock.Context().Value(name{}) != "ann" {
		t.Fatal("the value of the call's context is missing")
	}
	expect(t, errors.Join(lock.Release(), lock.Release()))
	expect(t, lock.Context().Err(), context.Canceled)
	_, err = lock.Acquire(t.Context(), "other")
	expect(t, err, lockgate.ErrLost)
}

func TestDoReturnsTheLossAndTheErrorOfItsWork(t *testing.T) {
	locks, client := start(t, redis.Options{})
	own := errors.New("own")
	expect(t, locks.Do(t.Context(), t.Name(), func(ctx context.Context, lock *lockgate.Lock) error {
		expect(t, client.Do(t.Context(), "LOCK.FORCE", lock.Key()).Err())
		<-ctx.Done()
		expect(t, context.Cause(ctx), lockgate.ErrLost)
		return own
	}), lockgate.ErrLost, own)
}

func TestDoReleasesAfterAPanic(t *testing.T) {
	locks, _ := start(t, redis.Options{})
	defer func() {
		if recover() != "own" {
			t.Fatal("the panic has not reached the caller")
		}
		eventually(t, "the lock is free", func() bool { return isFree(t, locks) })
	}()
	_ = locks.Do(t.Context(), t.Name(), func(context.Context, *lockgate.Lock) error { panic("own") })
}

func TestADroppedLockIsReleased(t *testing.T) {
	locks, _ := start(t, redis.Options{})
	acquire(t, locks, lockgate.WithTTL(time.Second))
	eventually(t, "the lock is free", func() bool {
		runtime.GC()
		return isFree(t, locks)
	})
}

func TestHoldersAreListedInEitherProtocol(t *testing.T) {
	for _, protocol := range []int{2, 3} {
		locks, _ := start(t, redis.Options{Protocol: protocol})
		lock := acquire(t, locks, lockgate.WithMeta("note"), lockgate.WithLimit(3), lockgate.WithPermits(2))
		holders, err := locks.Holders(t.Context(), t.Name())
		expect(t, errors.Join(err, lock.Release(), locks.Close()))
		if len(holders) != 1 || holders[0].TTL <= 0 {
			t.Fatal(holders)
		}
		holders[0].TTL, holders[0].Client = 0, ""
		if holders[0] != (lockgate.Holder{Owner: lock.Owner(), Fence: lock.Fence(), Permits: 2, Meta: "note"}) {
			t.Fatal(holders)
		}
	}
}

func TestWaitersNeedNoConnectionOfThePool(t *testing.T) {
	const count = 60
	locks, client := start(t, redis.Options{PoolSize: 1})
	lock := acquire(t, locks)
	results := make(chan error)
	for range count {
		go func() {
			results <- locks.Do(t.Context(), t.Name(), func(ctx context.Context, lock *lockgate.Lock) error {
				return lock.Guard(ctx, "INCR", "turns").Err()
			})
		}()
	}
	eventually(t, "all wait", func() bool {
		queue, _ := client.Do(t.Context(), "LOCK.QUEUE", t.Name()).Slice()
		return len(queue) == count
	})
	expect(t, lock.Release())
	for range count {
		expect(t, <-results)
	}
}

type countingSocket struct {
	net.Conn
	writes *atomic.Int64
}

func (s countingSocket) Write(data []byte) (int, error) {
	// A poll is sent only if the machine has stalled during the hold, and delays nothing.
	if !bytes.Contains(data, []byte("LOCK.POLL")) {
		s.writes.Add(1)
	}
	return s.Conn.Write(data)
}

func TestAFreeLockAndItsReleaseTakeTwoRoundTripsThroughTheClientsDialer(t *testing.T) {
	var writes atomic.Int64
	locks, _ := start(t, redis.Options{Dialer: func(ctx context.Context, network, address string) (net.Conn, error) {
		socket, err := new(net.Dialer).DialContext(ctx, network, address)
		return countingSocket{socket, &writes}, err
	}})
	expect(t, acquire(t, locks).Release())
	writes.Store(0)
	expect(t, acquire(t, locks, lockgate.WithTTL(10*time.Minute)).Release())
	if count := writes.Load(); count != 2 {
		t.Fatal(count, "writes")
	}
}

func TestEachOwnerHasARandomPartOfItsOwn(t *testing.T) {
	locks, _ := start(t, redis.Options{})
	host, _ := os.Hostname()
	var parts []uint64
	for range 2 {
		lock := acquire(t, locks)
		part, err := strconv.ParseUint(strings.TrimPrefix(lock.Owner(), fmt.Sprintf("%s:%d:", host, os.Getpid())), 16, 64)
		expect(t, errors.Join(err, lock.Release()))
		parts = append(parts, part)
	}
	if slices.Max(parts)-slices.Min(parts) < 1<<16 {
		t.Fatal(parts, "come from a counter")
	}
}
