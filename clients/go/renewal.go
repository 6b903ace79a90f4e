package lockgate

import (
	"context"
	"fmt"
	"strconv"
	"time"
)

// keep renews the lease until the hold ends. The node does that too, except for a leadership, but only a reply tells this process that the
// lock is still held.
func (t *holdTask) keep() {
	var suspicions <-chan struct{}
	if !t.hold.request.isBound() {
		ctx, stop := context.WithCancel(context.Background())
		defer stop()
		suspicions = t.watchHolder(ctx)
	}
	var failure *Error
	for !isClosed(t.hold.ended) && t.hold.checkLease() == nil {
		if !t.awaitRenewal(failure, suspicions) {
			continue
		}
		previous := failure
		failure = t.renewHeldLock()
		t.hold.setOutage(failure)
		if failure != nil && previous == nil {
			t.hold.logger.Warn("a lock could not be renewed, which is tried again", "key", t.hold.name.key, "error", failure.text)
		}
	}
	<-t.hold.ended
}

// watchHolder signals whenever the lock seems to have another holder, until ctx ends. The node reports the loss only of a bound lock.
func (t *holdTask) watchHolder(ctx context.Context) <-chan struct{} {
	suspicions := make(chan struct{}, 1)
	o := &observer{key: t.hold.name.key, session: &session{dialer: t.sessions.regular.dialer, logger: noLogger}}
	go func() {
		defer o.session.disconnect()
		for holder, err := o.awaitChange(ctx); err == nil; holder, err = o.awaitChange(ctx) {
			if holder == nil || holder.Fence != t.hold.fence {
				offer(suspicions, struct{}{})
			}
		}
	}()
	return suspicions
}

func (t *holdTask) renewsAt() time.Time {
	return t.lease.start.Add(t.hold.request.renewalDelay(t.lease.length))
}

// awaitRenewal reports whether a renewal is due. failure is that of the previous one.
func (t *holdTask) awaitRenewal(failure *Error, suspicions <-chan struct{}) bool {
	t.home.listeners.watch(t.hold.listenerName())
	delay, disconnected := time.Until(t.renewsAt()), t.home.ctx.Done()
	if failure != nil {
		delay = retryInterval
		if !t.hold.request.isEphemeral {
			disconnected = nil
		}
	}
	select {
	case <-time.After(delay):
		return true
	case <-suspicions:
		return true
	case <-disconnected:
		t.checkEphemeral(t.home.connection)
		return !t.hold.request.isEphemeral
	case lost := <-t.home.losses:
		if (lost.fence == 0 || lost.fence == t.fence) && t.hold.checkLease() == nil {
			t.hold.lose(fmt.Sprintf("the server reports %q", lost.reason))
		}
	case <-t.hold.ended:
	}
	return false
}

func (t *holdTask) renewHeldLock() *Error {
	used := &t.home
	// A renewal does no harm if it runs late. One that is slow by itself gets its time at the second attempt.
	mayAbandon := func(sent *call) bool { return !sent.isFirstInLine || !t.wasRenewalAbandoned }
	if t.hold.request.isEphemeral {
		used = &t.side
	}
	if err := t.connect(used, t.sessions.regular, nil, ordinaryCall); err != nil || isClosed(t.hold.ended) {
		return err
	}
	isHeld, err := t.renew(*used, mayAbandon)
	t.wasRenewalAbandoned = err == errOverdue || err != nil && t.wasRenewalAbandoned
	if isHeld {
		t.hold.startLease(t.lease)
	} else if err == nil {
		t.hold.lose("it has expired or was taken away")
	}
	return err
}

// renew starts a new lease, and reports whether the lock is still held.
func (t *holdTask) renew(used link, mayAbandon func(*call) bool) (bool, *Error) {
	r := t.hold.request
	if r.isBound() && !r.isEphemeral {
		return t.resume(used, mayAbandon)
	}
	extension := t.command("LOCK.EXTEND", r.formatLease(t.hold.timeLeft(time.Now())))
	isHeld, err := t.sendRenewal(used, mayAbandon, extension, unlimited)
	if isHeld && r.isEphemeral && r.renewalLimit(r.longestHold()) != unlimited {
		// Only its own connection can move the node's deadline. A reply that is overdue would end that connection, and so the extension
		// has first shown that the upstream answers.
		return t.resume(t.home, neverAbandon)
	}
	return isHeld, err
}

// resume renews the lock, and binds it to the connection.
func (t *holdTask) resume(used link, mayAbandon func(*call) bool) (bool, *Error) {
	if t.confirmedOn != nil && t.confirmedOn != used.connection {
		// The previous connection may still be open, and its node would then end the hold at the time that it knows.
		t.hold.endBy(t.nodeEndsAt)
	}
	timeLeft := t.hold.timeLeft(time.Now())
	return t.sendRenewal(used, mayAbandon, t.command("LOCK.ACQUIRE", t.hold.request.leaseArguments(timeLeft)...), timeLeft)
}

// sendRenewal takes a command without its fence, and the time after which that command has the node end the hold.
func (t *holdTask) sendRenewal(used link, mayAbandon func(*call) bool, command []string, timeLeft time.Duration) (bool, *Error) {
	sent := sendForLease(used.connection, ordinaryCall, append(command, "FENCE", strconv.FormatInt(t.fence, 10)))
	reply, err := sent.await(mayAbandon)
	t.recordReply(sent.call)
	if err.showsData() {
		return false, nil
	}
	if err != nil || reply.number <= 0 {
		return false, err
	}
	t.recordLease(used.connection, reply.lease, timeLeft)
	return true, nil
}
