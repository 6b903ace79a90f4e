package main

// Each set-up of go-redis locks and guards as a plain client does, or is refused.

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/redis/go-redis/v9"

	lockgate "lockgate.invalid/lockgate.git/clients/go"
)

func TestEverySetUpLocksAndGuardsInTheClientsDatabase(t *testing.T) {
	address := nodeAddress(t)
	rival, direct := start(t, redis.Options{DB: 2})
	failover := func() *redis.FailoverOptions {
		return &redis.FailoverOptions{MasterName: "mymaster", SentinelAddrs: []string{address}, DB: 2}
	}
	selectByHand := func(ctx context.Context, conn *redis.Conn) error {
		return errors.Join(conn.Hello(ctx, 3, "", "", "").Err(), conn.Select(ctx, 2).Err())
	}
	for name, client := range map[string]redis.UniversalClient{
		"failover":         redis.NewFailoverClient(failover()),
		"failover cluster": redis.NewFailoverClusterClient(failover()),
		"OnConnect":        redis.NewClient(&redis.Options{Addr: address, OnConnect: selectByHand}),
		"ring of one":      redis.NewRing(&redis.RingOptions{Addrs: map[string]string{"only": address}, DB: 2}),
		"embedded":         struct{ *redis.Client }{redis.NewClient(&redis.Options{Addr: address, DB: 2})},
	} {
		t.Run(name, func(t *testing.T) {
			locks := lockgate.New(client)
			defer client.Close()
			defer locks.Close()
			for _, option := range []lockgate.Option{lockgate.WithMeta("regular"), lockgate.WithEphemeral()} {
				lock := acquire(t, locks, option)
				_, err := rival.TryAcquire(t.Context(), t.Name())
				expect(t, err, lockgate.ErrTimeout)
				expect(t, lock.Guard(t.Context(), "SET", "written", lock.Owner()).Err())
				if written := direct.Get(t.Context(), "written").Val(); written != lock.Owner() {
					t.Fatal("the guarded key has", written)
				}
				for leader, err := range locks.Observe(t.Context(), t.Name()) {
					if err != nil || leader == nil || leader.Fence != lock.Fence() {
						t.Fatal("the observer has seen", leader, err)
					}
					break
				}
				expect(t, lock.Release())
			}
		})
	}
}

// prefixHook puts a prefix before the first argument of each lock command.
type prefixHook struct{}

func (prefixHook) DialHook(next redis.DialHook) redis.DialHook { return next }

func (prefixHook) ProcessPipelineHook(next redis.ProcessPipelineHook) redis.ProcessPipelineHook {
	return next
}

func (prefixHook) ProcessHook(next redis.ProcessHook) redis.ProcessHook {
	return func(ctx context.Context, cmd redis.Cmder) error {
		if strings.HasPrefix(cmd.Name(), "lock.") {
			cmd.Args()[1] = "app:" + cmd.Args()[1].(string)
		}
		return next(ctx, cmd)
	}
}

func TestAClientWhoseCommandsGoElsewhereIsRefused(t *testing.T) {
	for name, divert := range map[string]func(*redis.Client){
		"SELECT": func(client *redis.Client) { expect(t, client.Do(t.Context(), "SELECT", 2).Err()) },
		"hook":   func(client *redis.Client) { client.AddHook(prefixHook{}) },
	} {
		t.Run(name, func(t *testing.T) {
			client := redis.NewClient(&redis.Options{Addr: nodeAddress(t), PoolSize: 1})
			defer client.Close()
			divert(client)
			locks := lockgate.New(client)
			defer locks.Close()
			// A lock does not wait long for the check.
			eventually(t, "a lock is refused", func() bool {
				return errors.Is(locks.Do(t.Context(), t.Name(), func(context.Context, *lockgate.Lock) error { return nil }), lockgate.ErrInvalid)
			})
		})
	}
}

func TestAClientThatCouldSendOneKeyToTwoServersIsRefused(t *testing.T) {
	address := nodeAddress(t)
	plain := redis.NewClient(&redis.Options{Addr: address})
	// Another name for the node stands for a second server.
	other := strings.Replace(address, "127.0.0.1", "localhost", 1)
	grown := redis.NewRing(&redis.RingOptions{Addrs: map[string]string{"one": address}})
	grown.SetAddrs(map[string]string{"one": address, "two": other})
	for name, client := range map[string]redis.UniversalClient{
		"ring":       redis.NewRing(&redis.RingOptions{Addrs: map[string]string{"one": address, "two": other}}),
		"grown ring": grown,
		"opaque":     struct{ redis.UniversalClient }{plain},
		"own slots": redis.NewClusterClient(&redis.ClusterOptions{ClusterSlots: func(context.Context) ([]redis.ClusterSlot, error) {
			return []redis.ClusterSlot{
				{Start: 0, End: 8191, Nodes: []redis.ClusterNode{{Addr: address}}},
				{Start: 8192, End: 16383, Nodes: []redis.ClusterNode{{Addr: other}}},
			}, nil
		}}),
	} {
		t.Run(name, func(t *testing.T) {
			locks := lockgate.New(client)
			defer client.Close()
			defer locks.Close()
			_, err := locks.Acquire(t.Context(), t.Name())
			expect(t, err, lockgate.ErrInvalid)
			expect(t, locks.Lead(t.Context(), t.Name(), "ann", nil), lockgate.ErrInvalid)
		})
	}
}
