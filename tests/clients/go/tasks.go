package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/redis/rueidis"
)

// A lockCall takes or releases a lock. Its reply is nil or 0 if it has failed.
type lockCall func(key, token string) rueidis.RedisResult

// runTasks is the load of bench/benchmarks/proxies/tasks.py, which has the arguments, on one rueidis client.
func runTasks(args []string) {
	port, lock, leaseMs, script := args[0], args[3], args[4], rueidis.NewLuaScript(args[5])
	taskCount := must(strconv.Atoi(args[2]))
	// One connection to each server.
	client := must(rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{"127.0.0.1:" + port}, PipelineMultiplex: -1}))
	ctx := context.Background()
	run := func(name, key string, args ...string) rueidis.RedisResult {
		return client.Do(ctx, client.B().Arbitrary(name).Keys(key).Args(args...).Build())
	}
	var take, release lockCall
	switch lock {
	case "library":
		take = func(key, token string) rueidis.RedisResult { return run("SET", key, token, "PX", leaseMs, "NX") }
		release = func(key, token string) rueidis.RedisResult {
			return script.Exec(ctx, client, []string{key}, []string{token})
		}
	case "native":
		take = func(key, token string) rueidis.RedisResult { return run("LOCK.ACQUIRE", key, token, "TTL", leaseMs) }
		release = func(key, token string) rueidis.RedisResult { return run("LOCK.RELEASE", key, token) }
	}
	var passes atomic.Int64
	for task := range taskCount {
		key, total := fmt.Sprint("order:", os.Getpid()*1000+task), fmt.Sprint("total:", task)
		go func() {
			// The tasks of a service are not in step.
			time.Sleep(time.Duration(task) * time.Millisecond)
			for {
				token := rand.Text()
				take.expectSuccess(key, token)
				count, err := run("GET", total).AsInt64()
				if !rueidis.IsRedisNil(err) {
					must(count, err)
				}
				must(run("SET", total, fmt.Sprint(count+1)).ToString())
				release.expectSuccess(key, token)
				passes.Add(1)
			}
		}()
	}
	stdout.Println("ready")
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		startedAt, before := time.Now(), passes.Load()
		time.Sleep(must(time.ParseDuration(input.Text() + "s")))
		stdout.Printf(`{"passes": %d, "seconds": %f}`, passes.Load()-before, time.Since(startedAt).Seconds())
	}
}

func (call lockCall) expectSuccess(key, token string) {
	if call != nil && must(call(key, token).ToAny()) == int64(0) {
		log.Fatalf("%s is not held", key)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
