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

// callForLease sends LOCK.ACQUIRE or LOCK.EXTEND, and learns the lease in the same round trip, because the server may have capped it.
// mayAbandon decides whether to give up if the reply is overdue. The reply has its number even if only the lease could not be read.
func callForLease(c *connection, name holdName, command []string, mayAbandon func(*call) bool) (leaseReply, *Error) {
	isOld := c.lacksWithTTL.Load()
	commands := [][]string{command}
	if isOld {
		// A forwarded PTTL would be faster, but an outage of the upstream closes the connection that has sent one.
		commands = append(commands, []string{"LOCK.HOLDERS", name.key, "OWNER", name.owner})
	} else {
		commands[0] = slices.Concat(command, []string{"WITHTTL"})
	}
	result := leaseReply{number: -1, lease: lease{start: time.Now()}}
	sent := c.send(false, commands...)
	replies, err := c.await(sent, mayAbandon(sent))
	if err != nil {
		if !isOld && (strings.HasPrefix(err.text, "ERR syntax error") || strings.HasPrefix(err.text, "ERR wrong number")) {
			c.lacksWithTTL.Store(true)
			return callForLease(c, name, command, mayAbandon)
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
