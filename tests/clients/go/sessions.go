package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
)

const (
	// Longer than any test, so that a slow machine ends no lock and no cached value.
	leaseMs      = 1_200_000
	longLease    = leaseMs * time.Millisecond
	unlockScript = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
)

// A session is one client with its default settings. tests/upstream/client_libraries/driver.rs describes its requests.
// The docs quote the lines that connect and that send LOCK.ACQUIRE.
type session interface {
	run(ctx context.Context, verb string, args []string) (any, error)
}

var sessions sync.Map

// answerSession runs on a goroutine of its own. A session has one request in progress at most.
func answerSession(id string, request []string) {
	// rueidis panics on some calls, which must fail only this session.
	defer func() {
		if cause := recover(); cause != nil {
			reply(id, fmt.Sprint("error panic: ", cause))
		}
	}()
	result, err := runSession(id, request[0], request[1:])
	switch {
	case errors.Is(err, redis.Nil) || rueidis.IsRedisNil(err):
		reply(id, "null")
	case err != nil:
		reply(id, "error "+err.Error())
	default:
		reply(id, fmt.Sprint(result))
	}
}

func runSession(id, verb string, args []string) (any, error) {
	if verb == "connect" {
		connected, err := connect(args[0], args[1], args[2], args[3:])
		if err == nil {
			sessions.Store(id, connected)
		}
		return "OK", err
	}
	connected, ok := sessions.Load(id)
	if !ok {
		return nil, errors.New("not connected")
	}
	return connected.(session).run(context.Background(), verb, args)
}

func connect(library, mode, master string, addresses []string) (session, error) {
	switch library {
	case "go-redis":
		return goRedisSession{connectGoRedis(mode, master, addresses)}, nil
	case "Atlantis":
		return atlantisSession{connectGoRedis(mode, master, addresses)}, nil
	case "rueidis":
		option := rueidis.ClientOption{InitAddress: addresses}
		if mode == "sentinel" {
			option.Sentinel.MasterSet = master
		}
		client, err := rueidis.NewClient(option)
		return rueidisSession{client}, err
	default:
		return nil, fmt.Errorf("unknown client %s", library)
	}
}

func connectGoRedis(mode, master string, addresses []string) (client redis.UniversalClient) {
	switch mode {
	case "sentinel":
		client = redis.NewFailoverClient(&redis.FailoverOptions{MasterName: master, SentinelAddrs: addresses})
	case "cluster":
		client = redis.NewClusterClient(&redis.ClusterOptions{Addrs: addresses})
	case "cluster-replica":
		client = redis.NewClusterClient(&redis.ClusterOptions{Addrs: addresses, ReadOnly: true})
	default:
		client = redis.NewClient(&redis.Options{Addr: addresses[0]})
	}
	return client
}

type goRedisSession struct {
	client redis.UniversalClient
}

func (s goRedisSession) run(ctx context.Context, verb string, args []string) (any, error) {
	client := s.client
	key := args[0]
	switch verb {
	case "set":
		return client.Set(ctx, key, args[1], 0).Result()
	case "mget":
		values, err := client.MGet(ctx, args...).Result()
		return strings.TrimSpace(fmt.Sprintln(values...)), err
	case "lock":
		return client.SetNX(ctx, key, args[1], longLease).Result()
	case "unlock":
		return client.Eval(ctx, unlockScript, []string{key}, args[1]).Bool()
	case "acquire":
		owner := args[1]
		return client.Do(ctx, "LOCK.ACQUIRE", key, owner, "TTL", leaseMs).Int64()
	case "release":
		return client.Do(ctx, "LOCK.RELEASE", key, args[1]).Int64()
	case "work":
		return work(ctx, client, args[0], args[1])
	default:
		return nil, fmt.Errorf("unknown request %s", verb)
	}
}

type rueidisSession struct {
	client rueidis.Client
}

func (s rueidisSession) run(ctx context.Context, verb string, args []string) (any, error) {
	client := s.client
	key := args[0]
	switch verb {
	case "set":
		return client.Do(ctx, client.B().Set().Key(key).Value(args[1]).Build()).ToString()
	case "mget":
		values, err := client.Do(ctx, client.B().Mget().Key(args...).Build()).AsStrSlice()
		return strings.Join(values, " "), err
	case "cached":
		return client.DoCache(ctx, client.B().Get().Key(key).Cache(), longLease).ToString()
	case "lock":
		err := client.Do(ctx, client.B().Set().Key(key).Value(args[1]).Nx().Px(longLease).Build()).Error()
		if rueidis.IsRedisNil(err) {
			return false, nil
		}
		return true, err
	case "unlock":
		return client.Do(ctx, client.B().Eval().Script(unlockScript).Numkeys(1).Key(key).Arg(args[1]).Build()).AsBool()
	case "acquire":
		owner := args[1]
		acquire := client.B().Arbitrary("LOCK.ACQUIRE").Keys(key).Args(owner, "TTL", strconv.Itoa(leaseMs)).Build()
		return client.Do(ctx, acquire).AsInt64()
	case "release":
		return client.Do(ctx, client.B().Arbitrary("LOCK.RELEASE").Keys(key).Args(args[1]).Build()).AsInt64()
	default:
		return nil, fmt.Errorf("unknown request %s", verb)
	}
}
