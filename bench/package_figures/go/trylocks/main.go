// Times bursts of concurrent redsync TryLock calls that share one rueidis connection, which tracks keys for its cache. Its arguments are
// the number of keys and the addresses to compare. It prints the milliseconds of each round and address as JSON.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/go-redsync/redsync/v4"
	redsyncrueidis "github.com/go-redsync/redsync/v4/redis/rueidis"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidiscompat"
)

const (
	callers      = 100
	warmUpRounds = 3
	rounds       = 15
)

func connect(address string) *redsync.Redsync {
	client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, PipelineMultiplex: -1})
	if err != nil {
		log.Fatal(err)
	}
	return redsync.New(redsyncrueidis.NewPool(rueidiscompat.NewAdapter(client)))
}

// tryOnce releases the lock if it gets it. After a refusal, redsync sends its release script by itself.
func tryOnce(mutex *redsync.Mutex) {
	err := mutex.TryLock()
	if err == nil {
		_, err = mutex.Unlock()
	}
	if _, isTaken := errors.AsType[*redsync.ErrTaken](err); err != nil && !isTaken {
		log.Fatal(err)
	}
}

func timeBurst(locks *redsync.Redsync, keys int) float64 {
	var group sync.WaitGroup
	start := time.Now()
	for caller := range callers {
		group.Go(func() { tryOnce(locks.NewMutex(fmt.Sprint("lock:", caller%keys), redsync.WithExpiry(time.Minute))) })
	}
	group.Wait()
	return float64(time.Since(start).Microseconds()) / 1000
}

func main() {
	keys, err := strconv.Atoi(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	var clients []*redsync.Redsync
	for _, address := range os.Args[2:] {
		clients = append(clients, connect(address))
	}
	times := make([][]float64, warmUpRounds+rounds)
	for round := range times {
		for _, locks := range clients {
			times[round] = append(times[round], timeBurst(locks, keys))
		}
	}
	if err := json.NewEncoder(os.Stdout).Encode(times[warmUpRounds:]); err != nil {
		log.Fatal(err)
	}
}
