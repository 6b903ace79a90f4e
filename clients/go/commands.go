package lockgate

import (
	"slices"
	"time"
)

// leaseReply is the reply to a command that starts a lease.
type leaseReply struct {
	// The fence or 1 for a success, 0 for a call that waits or a failed LOCK.EXTEND, and -1 for nil.
	number int64
	// It has a length only after a success.
	lease lease
	// The key that LOCK.ACQUIREANY has got.
	key string
}

// leaseCall is an acquire or a LOCK.EXTEND that was sent. It learns the lease in the same round trip, because the server may have capped it.
type leaseCall struct {
	*call
	connection *connection
	sentAt     time.Time
}

func sendForLease(c *connection, kind callKind, command []string) *leaseCall {
	sent := &leaseCall{connection: c, sentAt: time.Now()}
	sent.call = c.send(kind, slices.Concat(command, []string{"WITHTTL"}))
	return sent
}

// isGranted reports whether a success with its lease has arrived, so that await returns it at once.
func (sent *leaseCall) isGranted() bool {
	if !isClosed(sent.done) {
		return false
	}
	_, isArray := sent.replies[0].([]any)
	return isArray
}

// await gives up if the reply is overdue and mayAbandon agrees.
func (sent *leaseCall) await(mayAbandon func(*call) bool) (leaseReply, *Error) {
	result := leaseReply{number: -1, lease: lease{start: sent.sentAt}}
	replies, err := sent.connection.await(sent.call, mayAbandon(sent.call))
	if err != nil {
		return result, err
	}
	switch reply := replies[0].(type) {
	case int64:
		result.number = reply
	case []any:
		if len(reply) == 3 {
			result.key, _ = reply[0].(string)
			reply = reply[1:]
		}
		if len(reply) == 2 {
			result.number, _ = reply[0].(int64)
			leaseMs, _ := reply[1].(int64)
			result.lease.length = fromMilliseconds(leaseMs)
		}
	}
	return result, nil
}

func neverAbandon(*call) bool {
	return false
}
