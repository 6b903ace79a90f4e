package lockgate

import (
	"context"
	"time"
)

// A free lock that is released within watchDelay needs no goroutine of its own. Passing it to one and back would take about as long as
// a round trip. So the caller sends these two commands itself, and starts the task's goroutine for anything but a prompt success.

// start has the hold granted or refused, now or later. It returns at the latest when ctx or stop ends.
func (t *holdTask) start(ctx context.Context, stop <-chan struct{}) {
	if !t.attachAtOnce() {
		go t.run()
		return
	}
	sent := t.sendRequest()
	select {
	case <-sent.done:
	case <-t.home.ctx.Done():
	case <-ctx.Done():
	case <-stop:
	}
	if sent.isGranted() {
		if reply, _ := sent.await(neverAbandon); !reply.lease.isHalfOver(time.Now()) {
			t.recordGrant(reply.key, reply.number, reply.lease)
			t.keepLater()
			return
		}
	}
	t.sentRequest = sent
	go t.run()
}

// attachAtOnce reports whether the hold's connection can take a command now.
func (t *holdTask) attachAtOnce() bool {
	t.homeSession().move(&t.home, t.hold.listenerName(), t.home.connection, t.callKind())
	return t.home.isReady() && t.home.failure() == nil
}

func (t *holdTask) keepLater() {
	t.hold.setOutage(nil)
	keeper := time.AfterFunc(t.timeUntilWatch(), func() {
		// The grant comes after this timer is set.
		<-t.hold.settled
		t.keep()
		t.releaseAndFinish()
	})
	t.hold.startRelease = func(timeout <-chan time.Time) bool { return !keeper.Stop() || t.releaseAtOnce(timeout) }
	t.hold.grant(t.fence, t.lease)
}

// releaseAtOnce reports false if it has waited until the timeout. Without a timeout it does not wait.
func (t *holdTask) releaseAtOnce(timeout <-chan time.Time) (isInTime bool) {
	// An ephemeral hold has to keep its connection, whose end is a loss.
	if timeout == nil || t.hold.request.isEphemeral || !t.attachAtOnce() {
		go t.releaseAndFinish()
		return true
	}
	sent := t.sendRelease(t.home)
	isInTime = true
	select {
	case <-sent.done:
		if sent.replies[0] == int64(1) {
			t.finish()
			return true
		}
	case <-t.home.ctx.Done():
	case <-timeout:
		isInTime = false
	}
	t.sentRelease = sent
	go t.releaseAndFinish()
	return isInTime
}

func (t *holdTask) releaseAndFinish() {
	t.release(true)
	t.finish()
}
