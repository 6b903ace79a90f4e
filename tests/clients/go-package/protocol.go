package main

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	lockgate "lockgate.invalid/lockgate.git/clients/go"
)

type request struct {
	Op, ID, To string
	Value      string
	Key        keys
	Options    options
	Command    []any
	IsAwaited  bool `json:"is_awaited"`
	IsThrough  bool `json:"is_through"`
	IsAny      bool `json:"is_any"`
	Tasks      int
	Keys       []string
	task       *task
}

// keys is one key or a list.
type keys []string

func (k *keys) UnmarshalJSON(data []byte) error {
	if data[0] == '"' {
		data = []byte("[" + string(data) + "]")
	}
	return json.Unmarshal(data, (*[]string)(k))
}

type options struct {
	Wait, TTL         *float64
	MaxHold           *float64 `json:"max_hold"`
	Priority          lockgate.Priority
	Shared, Ephemeral bool
	Limit, Permits    int
	Supersede         *int64
}

func (o options) toPackage() []lockgate.Option {
	result := []lockgate.Option{lockgate.WithPriority(o.Priority)}
	add := func(isGiven bool, option lockgate.Option) {
		if isGiven {
			result = append(result, option)
		}
	}
	add(o.Wait != nil, lockgate.WithWait(toDuration(o.Wait)))
	add(o.TTL != nil, lockgate.WithTTL(toDuration(o.TTL)))
	add(o.MaxHold != nil, lockgate.WithMaxHold(toDuration(o.MaxHold)))
	add(o.Shared, lockgate.WithShared())
	add(o.Ephemeral, lockgate.WithEphemeral())
	add(o.Limit != 0, lockgate.WithLimit(o.Limit))
	add(o.Permits != 0, lockgate.WithPermits(o.Permits))
	if o.Supersede != nil {
		result = append(result, lockgate.WithSupersede(*o.Supersede))
	}
	return result
}

func toDuration(seconds *float64) time.Duration {
	if seconds == nil {
		return 0
	}
	return time.Duration(*seconds * float64(time.Second))
}

func describeGrant(lock *lockgate.Lock) fields {
	return fields{"key": lock.Key(), "fence": lock.Fence(), "owner": lock.Owner(), "waited": lock.Waited().Seconds()}
}

// describe gives an error the name that it has in Python.
func describe(err error) fields {
	if err == nil {
		return fields{"error": nil}
	}
	name := "ResponseError"
	if _, ok := errors.AsType[*lockgate.Error](err); ok {
		name = "LockError"
	}
	for kind, kindName := range map[error]string{
		context.Canceled:              "cancelled",
		lockgate.ErrTimeout:           "LockTimeoutError",
		lockgate.ErrDeadlock:          "DeadlockError",
		lockgate.ErrCanceled:          "LockCancelledError",
		lockgate.ErrSuperseded:        "LockSupersededError",
		lockgate.ErrLost:              "LockLostError",
		lockgate.ErrUnavailable:       "UnavailableError",
		lockgate.ErrUnsupportedServer: "UnsupportedServerError",
		lockgate.ErrInvalid:           "ValueError",
	} {
		if errors.Is(err, kind) {
			name = kindName
		}
	}
	return fields{"error": name, "text": err.Error()}
}
