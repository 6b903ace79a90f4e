package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/redis/go-redis/v9"
)

const programLease = 30 * time.Second

var (
	storeScript   = redis.NewScript("redis.call('SET', KEYS[1], ARGV[1]) return redis.call('GETRANGE', KEYS[1], 0, -1)")
	releaseScript = redis.NewScript(unlockScript)
)

// work does one round of a program that calls scripts and transactions under a lock.
// tests/upstream/client_libraries/driver.rs describes a round.
func work(ctx context.Context, client redis.UniversalClient, prefix, round string) (bool, error) {
	lock := fmt.Sprintf("%s:mutex:{b}:%s", prefix, round)
	token := rand.Text()
	isGranted, err := client.SetNX(ctx, lock, token, programLease).Result()
	if err != nil || !isGranted {
		return false, err
	}
	for _, tag := range []string{"a", "b", "c"} {
		if err := useData(ctx, client, fmt.Sprintf("%s:data:{%s}", prefix, tag), round); err != nil {
			return false, err
		}
	}
	wasHeld, err := releaseScript.Run(ctx, client, []string{lock}, token).Bool()
	if err == nil && !wasHeld {
		err = errors.New("the lock is not held")
	}
	return true, err
}

func useData(ctx context.Context, client redis.UniversalClient, key, value string) error {
	stored, err := storeScript.Run(ctx, client, []string{key}, value).Text()
	if err != nil {
		return err
	}
	transaction := client.TxPipeline()
	transaction.Set(ctx, key, value, 0)
	read := transaction.Get(ctx, key)
	if _, err := transaction.Exec(ctx); err != nil {
		return err
	}
	if stored != value || read.Val() != value {
		return fmt.Errorf("wrong reply: %q and %q instead of %q", stored, read.Val(), value)
	}
	return nil
}
