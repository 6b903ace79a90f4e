package lockgate

import (
	"math"
	"slices"
	"strconv"
	"time"
)

const (
	defaultTTL         = 30 * time.Second
	maxRenewalInterval = 5 * time.Second
	unlimited          = time.Duration(math.MaxInt64)
)

// mode says who else can hold a lock.
type mode struct {
	isShared  bool
	isCounted bool
	limit     int
	permits   int
}

func (m mode) isExclusive() bool {
	return !m.isShared && !m.isCounted
}

// covers reports whether a hold in this mode gives all that the other mode asks for.
func (m mode) covers(other mode) bool {
	return m == other || m.isExclusive()
}

// request is what a call asks for.
type request struct {
	keys        []string
	wait        time.Duration
	ttl         time.Duration
	maxHold     time.Duration
	priority    Priority
	mode        mode
	meta        string
	isEphemeral bool
	// The argument of SUPERSEDE, or empty.
	version string
	// The call asks for one of its keys, and not for all.
	isAny bool
	// The wait is a candidate's, which is no sign of trouble however long it lasts. The lock lasts only while this process renews it.
	isLeadership bool
}

func newRequest(keys []string, options []Option) (*request, *Error) {
	r := &request{keys: slices.Clone(keys), wait: unlimited, ttl: defaultTTL, maxHold: unlimited, mode: mode{permits: 1}}
	for _, option := range options {
		option(r)
	}
	switch {
	case len(keys) == 0:
		return nil, newError("a lock needs at least one key", ErrInvalid)
	case r.wait < 0:
		return nil, newError("the wait must be at least 0", ErrInvalid).withKey(keys[0])
	case r.ttl < time.Millisecond:
		return nil, newError("the TTL must be at least a millisecond", ErrInvalid).withKey(keys[0])
	case r.maxHold <= 0:
		return nil, newError("the maximum hold time must be positive", ErrInvalid).withKey(keys[0])
	}
	return r, nil
}

func newCampaignRequest(key, value string, options []Option) (*request, *Error) {
	r, err := newRequest([]string{key}, options)
	if err != nil {
		return nil, err
	}
	if r.wait != unlimited || r.mode != (mode{permits: 1}) || r.meta != "" || r.version != "" {
		return nil, newError("a campaign takes none of WithWait, WithShared, WithLimit, WithPermits, WithMeta and WithSupersede", ErrInvalid).withKey(key)
	}
	r.meta, r.isLeadership = value, true
	return r, nil
}

func newAnyRequest(keys []string, options []Option) (*request, *Error) {
	var distinct []string
	for _, key := range keys {
		if !slices.Contains(distinct, key) {
			distinct = append(distinct, key)
		}
	}
	r, err := newRequest(distinct, options)
	if err != nil {
		return nil, err
	}
	if r.mode != (mode{permits: 1}) || r.version != "" {
		return nil, newError("AcquireAny takes none of WithShared, WithLimit, WithPermits and WithSupersede", ErrInvalid).withKey(keys[0])
	}
	r.isAny = true
	return r, nil
}

// holdMargin is the time between the report that the maximum hold time is over and the release. It is for the work to stop.
func (r *request) holdMargin() time.Duration {
	return r.ttl / 10
}

// longestHold is the time after which the lock is released, or unlimited.
func (r *request) longestHold() time.Duration {
	return min(r.maxHold, unlimited-r.holdMargin()) + r.holdMargin()
}

// hasOptionsOf reports whether both requests ask for the same kind of lock.
func (r *request) hasOptionsOf(other *request) bool {
	return r.ttl == other.ttl && r.maxHold == other.maxHold && r.priority == other.priority && r.mode == other.mode &&
		r.meta == other.meta && r.version == other.version && r.isEphemeral == other.isEphemeral && r.isLeadership == other.isLeadership
}

// sortedKeys returns each key once, in the order of its bytes, as in the other packages.
func (r *request) sortedKeys() []string {
	keys := slices.Clone(r.keys)
	slices.Sort(keys)
	return slices.Compact(keys)
}

// isBound reports whether the node renews the lock for a connection. It ends such a lock at that connection's MAXHOLD even after the
// holder has moved to another, so a leadership is bound only if it is to end with its connection anyway.
func (r *request) isBound() bool {
	return r.isEphemeral || !r.isLeadership
}

// renewalDelay is the time from the start of a lease to its renewal. A leader's leaves room for a pause of a third of the lease, and to
// reconnect.
func (r *request) renewalDelay(lease time.Duration) time.Duration {
	if r.isLeadership {
		return min(lease/5, maxRenewalInterval)
	}
	return min(lease/3, maxRenewalInterval)
}

// formatLease returns the lease to ask for if the hold has to end after timeLeft.
func (r *request) formatLease(timeLeft time.Duration) string {
	return formatMilliseconds(max(min(r.ttl, timeLeft), time.Millisecond))
}

// renewalLimit returns for how long the node may renew a bound lock that has to end after timeLeft, or unlimited.
func (r *request) renewalLimit(timeLeft time.Duration) time.Duration {
	if r.isLeadership {
		return min(r.ttl, timeLeft)
	}
	return timeLeft
}

// leaseArguments returns the options of LOCK.ACQUIRE that resuming the lock repeats. The hold has to end after timeLeft.
func (r *request) leaseArguments(timeLeft time.Duration) []string {
	if !r.isBound() {
		return []string{"TTL", r.formatLease(timeLeft)}
	}
	arguments := []string{"TTL", r.formatLease(timeLeft), "KEEPALIVE"}
	if r.isEphemeral {
		arguments[2] = "EPHEMERAL"
	}
	if limit := r.renewalLimit(timeLeft); limit != unlimited {
		arguments = append(arguments, "MAXHOLD", formatMilliseconds(max(limit, time.Millisecond)))
	}
	return arguments
}

// arguments returns the options of the first LOCK.ACQUIRE, except for the wait. The server checks their values.
func (r *request) arguments() []string {
	arguments := r.leaseArguments(r.longestHold())
	if r.isLeadership {
		arguments = append(arguments, "STANDBY")
	}
	if r.priority != "" {
		arguments = append(arguments, "PRIORITY", string(r.priority))
	}
	if r.meta != "" {
		arguments = append(arguments, "META", r.meta)
	}
	if r.version != "" {
		arguments = append(arguments, "SUPERSEDE", r.version)
	}
	if r.mode.isShared {
		arguments = append(arguments, "SHARED")
	}
	if r.mode.isCounted {
		arguments = append(arguments, "LIMIT", strconv.Itoa(r.mode.limit))
	}
	if r.mode.permits != 1 {
		arguments = append(arguments, "PERMITS", strconv.Itoa(r.mode.permits))
	}
	return arguments
}

// formatMilliseconds rounds up.
func formatMilliseconds(duration time.Duration) string {
	ms := duration.Milliseconds()
	if duration%time.Millisecond > 0 {
		ms++
	}
	return strconv.FormatInt(ms, 10)
}

func fromMilliseconds(ms int64) time.Duration {
	return time.Duration(min(max(ms, 0), unlimited.Milliseconds())) * time.Millisecond
}
