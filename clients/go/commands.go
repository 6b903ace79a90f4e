package lockgate

import (
	"slices"
	"strings"
	"time"

	"lockgate.invalid/lockgate.git/clients/go/internal/resp"
)

// leaseReply is the reply to a command that starts a lease.
type leaseReply struct {
	// The fence or 1 for a success, 0 for a call that waits or a failed LOCK.EXTEND, and -1 for nil.
	number int64
	// It has a length only after a success.
	lease lease
}

// leaseCall is a LOCK.ACQUIRE or LOCK.EXTEND that was sent. It learns the lease in the same round trip, because the server may have capped it.
type leaseCall struct {
	*call
	connection *connection
	name       holdName
	command    []string
	sentAt     time.Time
	// It was sent without WITHTTL.
	isOld bool
}

func sendForLease(c *connection, name holdName, command []string) *leaseCall {
	sent := &leaseCall{connection: c, name: name, command: command, sentAt: time.Now(), isOld: c.lacksWithTTL.Load()}
	if sent.isOld {
		// A forwarded PTTL would be faster, but an outage of the upstream closes the connection that has sent one.
		sent.call = c.send(false, command, []string{"LOCK.HOLDERS", name.key, "OWNER", name.owner})
	} else {
		sent.call = c.send(false, slices.Concat(command, []string{"WITHTTL"}))
	}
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

// await gives up if the reply is overdue and mayAbandon agrees. The reply has its number even if only the lease could not be read.
func (sent *leaseCall) await(mayAbandon func(*call) bool) (leaseReply, *Error) {
	c, name, isOld := sent.connection, sent.name, sent.isOld
	result := leaseReply{number: -1, lease: lease{start: sent.sentAt}}
	replies, err := c.await(sent.call, mayAbandon(sent.call))
	if err != nil {
		if !isOld && (strings.HasPrefix(err.text, "ERR syntax error") || strings.HasPrefix(err.text, "ERR wrong number")) {
			c.lacksWithTTL.Store(true)
			return sendForLease(c, name, sent.command).await(mayAbandon)
		}
		return result, err
	}
	switch reply := replies[0].(type) {
	case int64:
		result.number = reply
	case []any:
		if len(reply) == 2 {
			result.number, _ = reply[0].(int64)
			leaseMs, _ := reply[1].(int64)
			result.lease.length = fromMilliseconds(leaseMs)
		}
	}
	if isOld && result.number > 0 {
		result.lease.length, err = readOldLease(c, name, replies[1])
	}
	return result, err
}

func neverAbandon(*call) bool {
	return false
}

// readOldLease takes the reply to LOCK.HOLDERS, for which the user may lack the permission.
func readOldLease(c *connection, name holdName, reply any) (time.Duration, *Error) {
	if text, ok := reply.(resp.Error); ok {
		if err := fromReply(string(text)); err.Code != "NOPERM" {
			return 0, err
		}
		reply, err := c.call("PTTL", name.key)
		leftMs, _ := reply.(int64)
		return fromMilliseconds(leftMs), err
	}
	if holders := resp.ToMaps(reply); len(holders) > 0 {
		return fromMilliseconds(holders[0].Int("ttl")), nil
	}
	return 0, nil
}

// isQueuingOff reports whether the node is in the mode off, in which it ends every wait as LOCK.CANCEL does.
func isQueuingOff(c *connection) bool {
	health, _ := c.call("LOCK.HEALTH")
	return resp.ToMap(health).Text("mode") == "off"
}
