package lockgate

import (
	"log/slog"
	"slices"
	"sync"
	"time"
)

const maxHoldReason = "it has reached its maximum hold time"

// hold is the state of one key's lock that its callers see. A holdTask does its I/O.
type hold struct {
	// The key as the call has named it. If the call asks for any of several keys, the task sets this and name at the grant.
	key       string
	name      holdName
	request   *request
	logger    *slog.Logger
	createdAt time.Time
	// Closed when the lock is granted or refused. refusal and fence are then fixed.
	settled chan struct{}
	refusal *Error
	fence   int64
	// Set with the grant if no goroutine waits for ended yet. The last user then has to call it. See holdTask.releaseAtOnce.
	startRelease func(timeout <-chan time.Time) (isInTime bool)
	// Closed when its last user has left, or its maximum hold time is over.
	ended chan struct{}
	// Closed when the server has confirmed the release, or the task has given up.
	finished chan struct{}

	mu sync.Mutex
	// More than one if the lock was entered again. The last one stays in the list, so that it learns of a loss at the release.
	users []*acquisition
	lease lease
	// Why the last attempt to get or renew the lock was not served, or nil if it was.
	outage    *Error
	loss      *Error
	lossTimer *time.Timer
	// When the maximum hold time and its margin are over. It is zero until the count begins.
	endsAt    time.Time
	holdTimer *time.Timer
}

var errUnanswered = newError("Lockgate has not answered", ErrUnavailable)

func newHold(user *acquisition, key string, name holdName) *hold {
	return &hold{
		key: key, name: name, request: user.request, logger: user.locks.logger, users: []*acquisition{user},
		settled: make(chan struct{}), ended: make(chan struct{}), finished: make(chan struct{}),
		createdAt: time.Now(), outage: errUnanswered,
	}
}

// listenerName is the name under which a connection delivers the hold's outcomes.
func (h *hold) listenerName() holdName {
	if h.request.isAny {
		return holdName{anyKey, h.name.owner}
	}
	return h.name
}

func (h *hold) grant(fence int64, first lease) {
	h.fence = fence
	h.startLease(first)
	close(h.settled)
}

func (h *hold) refuse(err *Error) {
	h.refusal = err
	close(h.settled)
}

func (h *hold) setOutage(err *Error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.outage = err
}

func (h *hold) lastOutage() *Error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.outage
}

// expectsReply reports whether no outage is known to keep the call from the server.
func (h *hold) expectsReply() bool {
	outage := h.lastOutage()
	return outage == nil || outage == errUnanswered
}

// join adds a user, unless the lock is not held.
func (h *hold) join(user *acquisition) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !isClosed(h.settled) || h.refusal != nil || isClosed(h.ended) {
		return false
	}
	h.users = append(h.users, user)
	return true
}

// leave removes a user, and reports whether that ends the hold.
func (h *hold) leave(user *acquisition) bool {
	h.checkLease()
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.users) > 1 {
		h.users = slices.DeleteFunc(h.users, func(other *acquisition) bool { return other == user })
		return false
	}
	h.end()
	return true
}

// end needs mu.
func (h *hold) end() {
	if isClosed(h.ended) {
		return
	}
	close(h.ended)
	for _, timer := range []*time.Timer{h.lossTimer, h.holdTimer} {
		if timer != nil {
			timer.Stop()
		}
	}
}

// startLease comes too late if the previous lease is no longer trusted.
func (h *hold) startLease(next lease) {
	h.checkLease()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lease = next
	if h.lossTimer != nil {
		h.lossTimer.Stop()
	}
	if !isClosed(h.ended) {
		h.lossTimer = time.AfterFunc(time.Until(next.trustedUntil()), func() { h.checkLease() })
	}
}

// startMaxHold begins to count the maximum hold time, unless that has begun.
func (h *hold) startMaxHold() {
	if longest := h.request.longestHold(); longest != unlimited {
		h.endBy(time.Now().Add(longest))
	}
}

// endBy ends the hold at that time at the latest, and reports the loss a margin before.
func (h *hold) endBy(endsAt time.Time) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if isClosed(h.ended) || !h.endsAt.IsZero() && !endsAt.Before(h.endsAt) {
		return
	}
	h.endsAt = endsAt
	if h.holdTimer != nil {
		h.holdTimer.Stop()
	}
	h.holdTimer = time.AfterFunc(time.Until(endsAt)-h.request.holdMargin(), func() {
		h.lose(maxHoldReason)
		sleep(time.Until(endsAt), h.ended)
		h.mu.Lock()
		defer h.mu.Unlock()
		h.end()
	})
}

// timeLeft returns how long the node may keep the hold from now on.
func (h *hold) timeLeft(now time.Time) time.Duration {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.endsAt.IsZero() {
		return h.request.longestHold()
	}
	return h.endsAt.Sub(now)
}

// checkLease returns the loss, if there is one. Timers are late after a pause of the process, so whoever depends on the lease reads the clock.
func (h *hold) checkLease() *Error {
	h.mu.Lock()
	loss, reason, now := h.loss, "", time.Now()
	switch {
	case loss != nil || isClosed(h.ended):
	case !h.endsAt.IsZero() && h.endsAt.Sub(now) <= h.request.holdMargin():
		reason = maxHoldReason
	case !h.lease.start.IsZero() && !now.Before(h.lease.trustedUntil()):
		reason = "its lease could not be renewed in time"
		if h.outage != nil {
			reason += ": " + h.outage.text
		}
	}
	h.mu.Unlock()
	if reason != "" {
		return h.lose(reason)
	}
	return loss
}

// lose tells all users, and returns the first loss.
func (h *hold) lose(reason string) *Error {
	h.mu.Lock()
	isNew := h.loss == nil
	if isNew {
		h.loss = newLoss(h.key, reason)
	}
	loss, users := h.loss, slices.Clone(h.users)
	h.mu.Unlock()
	for _, user := range users {
		user.lose(loss)
	}
	if isNew {
		h.logger.Warn("a lock is lost", "key", h.name.key, "reason", reason)
	}
	return loss
}

func newLoss(key, reason string) *Error {
	return newError("it is lost: "+reason, ErrLost).withKey(key)
}

// sleep ends early when stop is closed.
func sleep(duration time.Duration, stop <-chan struct{}) {
	select {
	case <-time.After(duration):
	case <-stop:
	}
}
