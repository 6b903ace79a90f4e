package lockgate

import "time"

// lease is the time for which the server has confirmed a hold.
type lease struct {
	// The lease has begun no earlier than this.
	start  time.Time
	length time.Duration
}

// margin is the time between the report of a loss and the end of the lease. It is for clock drift, and for the work to stop.
func (l lease) margin() time.Duration {
	return l.length / 10
}

func (l lease) trustedUntil() time.Time {
	return l.start.Add(l.length - l.margin())
}

func (l lease) left(now time.Time) time.Duration {
	return l.length - now.Sub(l.start)
}

func (l lease) isHalfOver(now time.Time) bool {
	return l.left(now) <= l.length/2
}
