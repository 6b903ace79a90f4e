package lockgate

import (
	"context"
	"time"

	"github.com/redis/go-redis/v9"

	"lockgate.invalid/lockgate.git/clients/go/internal/resp"
)

// Holder is somebody who holds a lock.
type Holder struct {
	Owner string
	// Fence is 0 for the lock of another library.
	Fence int64
	// TTL is the rest of its lease, or negative if it has no expiry.
	TTL     time.Duration
	Permits int
	Meta    string
	// Client is the address of its connection, if that is known.
	Client string
}

// Holders lists who holds the lock now, in any process.
func (l *Locks) Holders(ctx context.Context, key string) ([]Holder, error) {
	if err := l.refuseClient(); err != nil {
		return nil, err.withKey(key)
	}
	cmd := redis.NewCmd(ctx, "LOCK.HOLDERS", l.prefix+key)
	cmd.SetFirstKeyPos(1)
	if err := l.client.Process(ctx, cmd); err != nil {
		return nil, fromClient(err).withKey(key)
	}
	var holders []Holder
	for _, entry := range resp.ToMaps(cmd.Val()) {
		ttlMs, ok := entry["ttl"].(int64)
		if !ok {
			ttlMs = -1
		}
		holders = append(holders, Holder{
			Owner: entry.Text("owner"), Fence: entry.Int("fence"), TTL: time.Duration(ttlMs) * time.Millisecond,
			Permits: max(int(entry.Int("permits")), 1), Meta: entry.Text("meta"), Client: entry.Text("client"),
		})
	}
	return holders, nil
}
