// Times free locks of redsync and of the Go package, in turns. Its argument is the node's address. It prints the results as JSON.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"net"
	"os"
	"sync/atomic"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"

	lockgate "lockgate.invalid/lockgate.git/clients/go"
)

const (
	rounds        = 100
	locksPerRound = 200
	lease         = 30 * time.Second
)

type countingSocket struct {
	net.Conn
	writes *atomic.Int64
}

func (s countingSocket) Write(data []byte) (int, error) {
	s.writes.Add(1)
	return s.Conn.Write(data)
}

func takeTheirs(client *redis.Client) func() error {
	locks := redsync.New(goredis.NewPool(client))
	return func() error {
		mutex := locks.NewMutex("theirs", redsync.WithExpiry(lease))
		lockErr := mutex.Lock()
		_, unlockErr := mutex.Unlock()
		return errors.Join(lockErr, unlockErr)
	}
}

func takeOurs(client *redis.Client) func() error {
	locks := lockgate.New(client)
	return func() error {
		lock, err := locks.Acquire(context.Background(), "ours", lockgate.WithTTL(lease))
		if err != nil {
			return err
		}
		return lock.Release()
	}
}

func timeMicroseconds(take func() error) float64 {
	start := time.Now()
	for range locksPerRound {
		if err := take(); err != nil {
			log.Fatal(err)
		}
	}
	return time.Since(start).Seconds() * 1e6 / locksPerRound
}

// countRoundTrips has a client of its own, because go-redis skips a check of its sockets if they are wrapped.
func countRoundTrips(address string) float64 {
	var writes atomic.Int64
	take := takeOurs(redis.NewClient(&redis.Options{Addr: address, Dialer: func(_ context.Context, network, address string) (net.Conn, error) {
		socket, err := net.Dial(network, address)
		return countingSocket{socket, &writes}, err
	}}))
	timeMicroseconds(take)
	writes.Store(0)
	timeMicroseconds(take)
	return float64(writes.Load()) / locksPerRound
}

func main() {
	client := redis.NewClient(&redis.Options{Addr: os.Args[1]})
	theirs, ours := takeTheirs(client), takeOurs(client)
	var times [][2]float64
	for range rounds {
		times = append(times, [2]float64{timeMicroseconds(theirs), timeMicroseconds(ours)})
	}
	if err := json.NewEncoder(os.Stdout).Encode(map[string]any{"rounds": times, "round_trips": countRoundTrips(os.Args[1])}); err != nil {
		log.Fatal(err)
	}
}
