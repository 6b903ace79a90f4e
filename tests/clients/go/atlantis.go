package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

// Like Atlantis' script, this reads the pull request's number from the value, and returns the value that it deletes.
const unlockOfPullScript = `
local stored = redis.call('GET', KEYS[1])
if stored and cjson.decode(stored).Pull.Num == tonumber(ARGV[1]) then
  redis.call('DEL', KEYS[1])
  return stored
end
return nil`

// A projectLock has the fields of Atlantis' document that matter to Lockgate.
type projectLock struct {
	Pull struct {
		Num      int
		URL      string
		BaseRepo struct{ CloneURL string }
	}
	Time time.Time
}

// An atlantisSession makes the calls of Atlantis' Redis package. tests/upstream/client_libraries/atlantis.rs describes its requests.
type atlantisSession struct {
	client redis.UniversalClient
}

func (s atlantisSession) run(ctx context.Context, verb string, args []string) (any, error) {
	key := args[0]
	switch verb {
	case "holder":
		return pullOf(s.client.Get(ctx, key).Result())
	case "store":
		return s.store(ctx, key, args[1], args[2])
	case "lock":
		if holder, err := pullOf(s.client.Get(ctx, key).Result()); !errors.Is(err, redis.Nil) {
			return holder, err
		}
		return s.store(ctx, key, args[1], args[2])
	case "unlock":
		if err := s.client.Get(ctx, key).Err(); err != nil {
			return nil, err
		}
		return s.client.Del(ctx, key).Result()
	case "unlock-of-pull":
		return pullOf(s.client.Eval(ctx, unlockOfPullScript, []string{key}, args[1]).Text())
	case "list":
		return s.list(ctx, args[0])
	case "lock-command":
		if err := s.client.Get(ctx, key).Err(); !errors.Is(err, redis.Nil) {
			return "held", err
		}
		return s.client.Set(ctx, key, fmt.Sprintf(`{"LockMetadata":{"UnixTime":%s},"CommandName":0}`, args[1]), 0).Result()
	default:
		return nil, fmt.Errorf("unknown request %s", verb)
	}
}

func (s atlantisSession) store(ctx context.Context, key, pull, token string) (string, error) {
	number, err := strconv.Atoi(pull)
	if err != nil {
		return "", err
	}
	document := projectLock{Time: time.Now()}
	document.Pull.Num = number
	document.Pull.URL = "https://git.example/acme/infra/pull/" + pull
	document.Pull.BaseRepo.CloneURL = "https://atlantis:" + token + "@git.example/acme/infra.git"
	value, err := json.Marshal(document)
	if err != nil {
		return "", err
	}
	return s.client.Set(ctx, key, value, 0).Result()
}

func (s atlantisSession) list(ctx context.Context, pattern string) (string, error) {
	var entries []string
	keys := s.client.Scan(ctx, 0, pattern, 0).Iterator()
	for keys.Next(ctx) {
		pull, err := pullOf(s.client.Get(ctx, keys.Val()).Result())
		if err != nil {
			return "", err
		}
		entries = append(entries, fmt.Sprintf("%s=%d", keys.Val(), pull))
	}
	slices.Sort(entries)
	return strings.Join(entries, " "), keys.Err()
}

func pullOf(value string, err error) (int, error) {
	var document projectLock
	if err == nil {
		err = json.Unmarshal([]byte(value), &document)
	}
	return document.Pull.Num, err
}
