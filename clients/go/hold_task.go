package lockgate

import (
	"strconv"
	"strings"
	"time"
)

const (
	// How long after its wait a call is still retried, so that a single try survives a stale connection.
	retryGrace = 500 * time.Millisecond
	// The same after a cut, because the call has then waited for others.
	retryGraceAfterCut = 4 * time.Second
	// A shorter hold costs no poll.
	watchDelay = 20 * time.Millisecond
	// A longer wait takes several requests.
	maxRequestWait = 24 * time.Hour
)

// holdTask takes, renews and releases the lock of one hold. One goroutine at a time runs it.
type holdTask struct {
	hold     *hold
	sessions sessions
	// Goes before each key.
	prefix string
	// The end of the wait.
	deadline time.Time
	// Called last. Its argument says whether the owner's name can be used for the key again.
	onFinish func(isNameReusable bool)
	// Returns the hold that gets a grant after a wait. It is nil if that can only be the task's own.
	chooseHold func() *hold

	// The connection for which the node keeps the wait, or renews a bound lock.
	home link
	// The connection of an ephemeral lock's renewals. One that hangs must not cost the others their home.
	side  link
	fence int64
	lease lease
	// A command got no reply, and could still take effect.
	hasUnansweredRequest bool
	wasRenewalAbandoned  bool
	// A command got no reply although no other was before it, so the key's own master may hang.
	isSlow bool
	// The connection of the last request or renewal that was confirmed, and the earliest time at which its node ends the hold for MAXHOLD.
	confirmedOn *connection
	nodeEndsAt  time.Time
	// Commands that the caller's goroutine has sent, and whose replies it has left to the task.
	sentRequest *leaseCall
	sentRelease *call
}

func (t *holdTask) run() {
	err := t.acquire()
	if err == nil {
		if t.chooseHold != nil && !t.hasUnansweredRequest && t.lease.left(time.Now()) > t.lease.length/4*3 {
			t.hold = t.chooseHold()
		}
		t.hold.grant(t.fence, t.lease)
		sleep(t.timeUntilWatch(), t.hold.ended)
		t.keep()
	} else {
		t.hold.refuse(err)
	}
	if t.fence != 0 || t.hasUnansweredRequest {
		t.release(err == nil)
	}
	t.finish()
}

func (t *holdTask) timeUntilWatch() time.Duration {
	return min(watchDelay, time.Until(t.renewsAt()))
}

func (t *holdTask) finish() {
	t.detach(&t.home)
	t.detach(&t.side)
	t.onFinish(!t.hasUnansweredRequest)
}

// acquire asks until the lock is granted. Asking again is safe, and keeps the position in the queue.
func (t *holdTask) acquire() *Error {
	for t.sentRequest != nil || !isClosed(t.hold.ended) {
		askedAt := time.Now()
		isGranted, err := t.ask()
		now := time.Now()
		if isGranted && t.lease.isHalfOver(now) {
			err = newError("its lease was half over when its grant arrived", ErrUnavailable)
		}
		switch {
		case err.is(ErrUnavailable) && now.Sub(t.deadline) <= retryGrace || err.is(errCut) && now.Sub(t.deadline) <= retryGraceAfterCut:
			t.hold.setOutage(err)
			sleep(retryInterval, t.hold.ended)
		case err != nil && !(err.isFrozen() && now.Before(t.deadline)):
			return err
		case isGranted:
			return nil
		case !now.Before(t.deadline):
			return errNotFree
		default:
			// The server has capped the wait, or does not queue.
			sleep(min(retryInterval-now.Sub(askedAt), t.deadline.Sub(now)), t.hold.ended)
		}
	}
	return errWaitEnded
}

var (
	errNotFree   = newError("it was not free in time", ErrTimeout)
	errWaitEnded = newError("the wait was canceled", ErrCanceled)
)

func (t *holdTask) ask() (bool, *Error) {
	if t.sentRequest == nil {
		if err := t.connect(&t.home, t.homeSession(), t.home.connection, t.callKind()); err != nil || isClosed(t.hold.ended) {
			return false, err
		}
	}
	isGranted, err := t.request()
	if err.is(ErrUnavailable) {
		t.hasUnansweredRequest = true
	}
	return isGranted, err
}

func (t *holdTask) sendRequest() *leaseCall {
	command := t.command("LOCK.ACQUIRE")
	if t.hold.request.isAny {
		command = t.commandForAllKeys("LOCK.ACQUIREANY")
	}
	command = append(command, t.hold.request.arguments()...)
	if wait := min(time.Until(t.deadline), maxRequestWait); wait > 0 {
		command = append(command, "WAIT", formatMilliseconds(wait), "ASYNC")
	}
	return sendForLease(t.home.connection, t.callKind(), command)
}

// request follows a LOCK.ACQUIRE to its outcome even after a cancellation, because that may be a grant.
func (t *holdTask) request() (bool, *Error) {
	sent := t.sentRequest
	if sent == nil {
		sent = t.sendRequest()
	}
	t.sentRequest = nil
	reply, err := sent.await(neverAbandon)
	t.recordReply(sent.call)
	if reply.number > 0 {
		t.recordGrant(reply.key, reply.number, reply.lease)
	}
	if err != nil {
		return false, err
	}
	t.hold.setOutage(nil)
	if reply.number != 0 {
		return reply.number > 0, nil
	}
	if isGranted, err := t.awaitGrant(reply.lease.start); !isGranted {
		return false, err
	}
	if t.lease.left(time.Now()) > min(t.hold.request.ttl, t.hold.request.longestHold())/4*3 || isClosed(t.hold.ended) {
		return true, nil
	}
	// The lease may be nearly over, so work starts only on a new one.
	if isHeld, err := t.renew(t.home, neverAbandon); isHeld || err != nil {
		return isHeld, err
	}
	return t.request()
}

func (t *holdTask) awaitGrant(sentAt time.Time) (bool, *Error) {
	result, err := t.awaitOutcome()
	switch {
	case err != nil:
		return false, err
	case result.event == "failed":
		return false, fromReply(result.reason)
	// A request whose connection has closed can run late, and then replaces its repeat.
	case result.event == "cancelled" && (isClosed(t.hold.ended) || result.reason != "replaced" && result.reason != "off"):
		return false, errWaitEnded
	case result.event != "granted":
		return false, nil
	}
	first := lease{sentAt, result.ttl}
	if result.polledAt.After(sentAt) {
		first.start = result.polledAt
	}
	t.recordGrant(result.key, result.fence, first)
	return true, nil
}

func (t *holdTask) recordGrant(key string, fence int64, first lease) {
	if t.hold.request.isAny {
		t.hold.key = strings.TrimPrefix(key, t.prefix)
		t.hold.name.key = key
	}
	t.fence = fence
	t.recordLease(t.home.connection, first, t.hold.request.longestHold())
}

// recordLease notes a lease that was confirmed for a command with timeLeft as its MAXHOLD.
func (t *holdTask) recordLease(on *connection, confirmed lease, timeLeft time.Duration) {
	t.lease = confirmed
	if timeLeft != unlimited {
		t.confirmedOn, t.nodeEndsAt = on, confirmed.start.Add(timeLeft)
	}
}

// recordReply takes a call that is no longer awaited.
func (t *holdTask) recordReply(sent *call) {
	t.isSlow = !isClosed(sent.done) && (t.isSlow || sent.isFirstInLine)
}

// callKind is that of a request, a cancellation or a release. The connection of an ephemeral lock must never be cut.
func (t *holdTask) callKind() callKind {
	switch {
	case t.isSlow:
		return ordinaryCall
	case t.hold.request.isEphemeral:
		return ephemeralCall
	}
	return urgentCall
}

func (t *holdTask) awaitOutcome() (outcome, *Error) {
	t.home.listeners.watch(t.hold.listenerName())
	ended := t.hold.ended
	for {
		select {
		case result := <-t.home.outcomes:
			return result, nil
		case <-t.home.ctx.Done():
			return outcome{}, newError(t.home.failure().text, ErrUnavailable)
		case <-ended:
			ended = nil
			// After the deadline the server ends the wait itself, and counts a timeout.
			if time.Now().Before(t.deadline) {
				_, _ = t.home.await(t.home.send(t.callKind(), t.command("LOCK.CANCEL")), false)
			}
		}
	}
}

func (t *holdTask) sendRelease(used link) *call {
	// An unanswered request may have got another fence, or another key.
	if t.hasUnansweredRequest && t.hold.request.isAny {
		return used.send(t.callKind(), t.commandForAllKeys("LOCK.RELEASEALL"))
	}
	if t.hasUnansweredRequest {
		return used.send(t.callKind(), t.command("LOCK.RELEASE"))
	}
	return used.send(t.callKind(), t.command("LOCK.RELEASE", "FENCE", strconv.FormatInt(t.fence, 10)))
}

// release retries for one lease, after which the lock has expired unless a node renews it.
func (t *holdTask) release(wasHeld bool) {
	startedAt := time.Now()
	home, used, through := t.home.connection, &t.home, t.homeSession()
	if t.hold.request.isEphemeral && t.hold.checkLease() != nil {
		used, through = &t.side, t.sessions.regular
	}
	for isFirst := true; ; time.Sleep(retryInterval) {
		if wasHeld {
			t.checkEphemeral(home)
		}
		var err *Error
		if t.sentRelease == nil {
			if err = t.connect(used, through, used.connection, t.callKind()); err == nil {
				t.sentRelease = t.sendRelease(*used)
			}
		}
		if err == nil {
			var replies []any
			replies, err = used.await(t.sentRelease, false)
			t.recordReply(t.sentRelease)
			t.sentRelease = nil
			if wasHeld && (err.showsData() || isFirst && err == nil && !isPositive(replies[0])) {
				t.hold.lose("it was no longer held at its release")
			}
			isFirst = false
		}
		if err == nil || err.showsData() {
			return
		}
		// Giving up closes the connection, and an outage is no reason to cost its other ephemeral locks.
		isBound := t.hold.request.isEphemeral && home.failure() == nil
		if !err.is(ErrUnavailable) || time.Since(startedAt) > t.hold.request.ttl && !isBound {
			t.abandonRelease(err, isBound)
			return
		}
	}
}

// abandonRelease keeps the node from renewing the lock. The other holds move to a new connection.
func (t *holdTask) abandonRelease(err *Error, isBound bool) {
	if t.fence != 0 {
		t.hold.logger.Warn("a lock could not be released, and is left to expire", "key", t.hold.name.key, "error", err.text)
	}
	if isBound || !t.hold.request.isEphemeral {
		t.homeSession().disconnect()
	}
	t.hasUnansweredRequest = true
}

func (t *holdTask) checkEphemeral(home *connection) {
	if failure := home.failure(); failure != nil && t.hold.request.isEphemeral {
		t.hold.lose("it is ephemeral, and " + failure.text)
	}
}

func (t *holdTask) homeSession() *session {
	if t.hold.request.isEphemeral {
		return t.sessions.ephemeral
	}
	return t.sessions.regular
}

// connect moves used to a connection of the session that is ready.
func (t *holdTask) connect(used *link, through *session, preferred *connection, kind callKind) *Error {
	through.move(used, t.hold.listenerName(), preferred, kind)
	return used.awaitReady()
}

func (t *holdTask) detach(used *link) {
	if used.connection != nil {
		used.detach(t.hold.listenerName())
	}
}

func (t *holdTask) command(name string, arguments ...string) []string {
	return append([]string{name, t.hold.name.key, t.hold.name.owner}, arguments...)
}

func (t *holdTask) commandForAllKeys(name string) []string {
	command := []string{name, strconv.Itoa(len(t.hold.request.keys))}
	for _, key := range t.hold.request.keys {
		command = append(command, t.prefix+key)
	}
	return append(command, t.hold.name.owner)
}

func isPositive(reply any) bool {
	number, _ := reply.(int64)
	return number > 0
}
