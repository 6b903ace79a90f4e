package lockgate

import (
	"context"
	"errors"
	"runtime"
	"time"

	"github.com/redis/go-redis/v9"
)

// Lock is a lock that is held. It is renewed until [Lock.Release], and any goroutine can use it.
//
// With several keys, Key, Owner, Fence and Guard are those of the first that the call has named, or of the one that it has got.
type Lock struct {
	acquisition *acquisition
	first       *hold
	waited      time.Duration
	onDrop      runtime.Cleanup
}

func newLock(a *acquisition, waited time.Duration) *Lock {
	l := &Lock{acquisition: a, first: a.findHold(a.keys()[0]), waited: waited}
	l.onDrop = runtime.AddCleanup(l, (*acquisition).endDropped, a)
	return l
}

// Key returns the key on the server, with the prefix.
func (l *Lock) Key() string {
	return l.first.name.key
}

// Owner returns the name that LOCK.INFO shows.
func (l *Lock) Owner() string {
	return l.first.name.owner
}

// Fence returns the fencing token, which is greater than that of every earlier holder.
func (l *Lock) Fence() int64 {
	return l.first.fence
}

// Fences returns the fence of each key, in the order of the call.
func (l *Lock) Fences() []int64 {
	var fences []int64
	for _, key := range l.acquisition.keys() {
		fences = append(fences, l.acquisition.findHold(key).fence)
	}
	return fences
}

// Waited returns the time from the call to the grant.
func (l *Lock) Waited() time.Duration {
	return l.waited
}

// Context returns a context that ends when the lock is lost or released. After a loss, its [context.Cause] matches [ErrLost].
// It has the values of the call's context, but not its deadline or cancellation.
func (l *Lock) Context() context.Context {
	return lockContext{l.acquisition.ctx, l}
}

// lockContext refers to its lock, which is therefore not dropped while the context is in use.
type lockContext struct {
	context.Context
	lock *Lock
}

func (c lockContext) Err() error {
	c.lock.acquisition.findLoss()
	return c.Context.Err()
}

// Err returns an error that matches [ErrLost] if the lock was lost, and otherwise nil.
func (l *Lock) Err() error {
	if loss := l.acquisition.findLoss(); loss != nil {
		return loss
	}
	return nil
}

// Guard runs a command on the client, as in Guard(ctx, "SET", key, value), but only if the lock is still held. Otherwise the result's
// error matches [ErrLost].
func (l *Lock) Guard(ctx context.Context, command ...any) *redis.Cmd {
	cmd := redis.NewCmd(ctx, append([]any{"LOCK.GUARD", l.Key(), l.Fence()}, command...)...)
	if err := l.checkHeld(); err != nil {
		cmd.SetErr(err)
		return cmd
	}
	cmd.SetFirstKeyPos(1)
	if err := l.acquisition.locks.client.Process(ctx, cmd); err != nil && l.isLostAfter(ctx, fromClient(err)) {
		cmd.SetErr(l.first.lose(err.Error()))
	}
	return cmd
}

// isLostAfter reports whether the error of a guarded command shows a loss. WRONGTYPE can be about the lock's key or the command's.
func (l *Lock) isLostAfter(ctx context.Context, err *Error) bool {
	if err.Code == "WRONGTYPE" {
		_, cause := l.acquisition.locks.Holders(ctx, l.first.key)
		return cause != nil && fromClient(cause).showsData()
	}
	return err.Code == "FENCED" || err.showsData()
}

func (l *Lock) checkHeld() error {
	if err := l.Err(); err != nil || l.acquisition.ctx.Err() == nil {
		return err
	}
	return newLoss(l.first.key, "it was released")
}

// Release gives up the lock. It returns an error only if the lock was lost meanwhile. A second release does nothing more.
//
// It needs no context: if the server does not answer, it returns after 2 s and goes on in the background.
func (l *Lock) Release() error {
	l.onDrop.Stop()
	l.acquisition.release()
	defer runtime.KeepAlive(l)
	return l.Err()
}

// Acquire is like [Locks.Acquire], but takes the lock for this lock's owner, so that Lockgate can find deadlocks.
//
// A key of this lock, or of one that it was taken through, is entered again, and stays held until its last release. For any other key,
// calls through one lock exclude each other like all calls.
func (l *Lock) Acquire(ctx context.Context, key string, options ...Option) (*Lock, error) {
	return l.AcquireAll(ctx, []string{key}, options...)
}

// TryAcquire is like [Lock.Acquire], but does not wait.
func (l *Lock) TryAcquire(ctx context.Context, key string, options ...Option) (*Lock, error) {
	return l.Acquire(ctx, key, withoutWait(options)...)
}

// AcquireAll is like [Lock.Acquire], for several keys.
func (l *Lock) AcquireAll(ctx context.Context, keys []string, options ...Option) (*Lock, error) {
	if err := l.checkHeld(); err != nil {
		return nil, err
	}
	return l.acquisition.locks.acquireAll(ctx, l.acquisition, keys, options)
}

// Do is like [Locks.Do], but takes the lock as [Lock.Acquire] does.
func (l *Lock) Do(ctx context.Context, key string, work func(context.Context, *Lock) error, options ...Option) error {
	inner, err := l.Acquire(ctx, key, options...)
	if err != nil {
		return err
	}
	return inner.runAndRelease(ctx, work)
}

func (l *Lock) runAndRelease(ctx context.Context, work func(context.Context, *Lock) error) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	stop := context.AfterFunc(l.acquisition.ctx, func() { cancel(context.Cause(l.acquisition.ctx)) })
	defer func() {
		stop()
		cancel(nil)
		if loss := l.Release(); loss != nil && !errors.Is(err, loss) {
			err = errors.Join(loss, err)
		}
	}()
	return work(workContext{ctx, l, cancel}, l)
}

// workContext ends with its parent or its lock. Its Err reads the clock, as that of the lock's own context does.
type workContext struct {
	context.Context
	lock   *Lock
	cancel context.CancelCauseFunc
}

func (c workContext) Err() error {
	if loss := c.lock.Err(); loss != nil {
		c.cancel(loss)
	}
	return c.Context.Err()
}
