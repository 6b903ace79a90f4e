package lockgate

import (
	"context"
	"iter"
	"strconv"
	"time"

	"lockgate.invalid/lockgate.git/clients/go/internal/resp"
)

// Observe yields who leads now, and then each change. nil means that nobody does. It can miss a very short term.
//
// It outlasts outages, on a connection of its own. [Locks.Close] ends it without an error. Any other error, also that of ctx, is its last item.
func (l *Locks) Observe(ctx context.Context, key string) iter.Seq2[*Leader, error] {
	return func(yield func(*Leader, error) bool) {
		if err := l.refuseClient(); err != nil {
			yield(nil, err.withKey(key))
			return
		}
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()
		go func() {
			select {
			case <-l.closed:
				cancel()
			case <-ctx.Done():
			}
		}()
		o := &observer{key: l.prefix + key, session: &session{dialer: l.sessions.regular.dialer, logger: l.logger}}
		defer o.session.disconnect()
		for {
			leader, err := o.awaitChange(ctx)
			switch {
			case isClosed(l.closed):
				return
			case err != nil:
				yield(nil, err.withKey(key))
				return
			case !yield(leader, nil):
				return
			}
		}
	}
}

// observer follows the holder of one key.
type observer struct {
	key     string
	session *session
	link    link
	// The argument of the next LOCK.OBSERVE, or empty if the holder is not known on this connection.
	seenFence string
	// The zero value stands for no leader.
	last     Leader
	hasFirst bool
}

func (o *observer) awaitChange(ctx context.Context) (*Leader, *Error) {
	for ctx.Err() == nil {
		askedAt := time.Now()
		leader, err := o.ask(ctx)
		switch {
		case err == nil && (leader != o.last || !o.hasFirst):
			o.last, o.hasFirst = leader, true
			if leader.Fence == 0 {
				return nil, nil
			}
			return &leader, nil
		case err != nil && !err.is(ErrUnavailable):
			return nil, err
		}
		sleep(retryInterval-time.Since(askedAt), ctx.Done())
	}
	return nil, fromContext(ctx)
}

// ask returns the present leader, if possible only after a change.
func (o *observer) ask(ctx context.Context) (Leader, *Error) {
	if o.link.connection == nil || o.link.failure() != nil {
		o.session.move(&o.link, holdName{key: o.key}, nil, ordinaryCall)
		o.seenFence = ""
	}
	c := o.link.connection
	defer context.AfterFunc(ctx, func() { c.close(errUnused) })()
	if err := c.awaitReady(); err != nil {
		return Leader{}, err
	}
	command := []string{"LOCK.INFO", o.key}
	if o.seenFence != "" {
		// The wait is shorter than the silence that ends a connection.
		command = []string{"LOCK.OBSERVE", o.key, o.seenFence, "WAIT", "2000"}
	}
	reply, err := c.call(command...)
	if err != nil || reply == nil {
		return o.last, err
	}
	info := resp.ToMap(reply)
	o.seenFence = strconv.FormatInt(info.Int("fence"), 10)
	if info.Int("fence") > 0 {
		return Leader{Value: info.Text("meta"), Owner: info.Text("owner"), Fence: info.Int("fence")}, nil
	}
	if info["owner"] != nil {
		// Another library holds the key.
		o.seenFence = "-1"
	}
	return Leader{}, nil
}
