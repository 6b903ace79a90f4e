package lockgate

import (
	"context"
	"errors"
	"slices"
	"time"
)

// The pause after a campaign has failed.
const campaignInterval = time.Second

// Leader is who leads an election.
type Leader struct {
	// Value is what it has passed to [Locks.Lead].
	Value string
	Owner string
	// Fence is greater for each new term.
	Fence int64
}

// Lead campaigns for the leadership of key, and calls work for each term. Others see value in [Locks.Leader] and [Locks.Observe].
//
// The context of work ends with ctx, or when the leadership is lost. After a loss, Lead waits for work to return and campaigns again.
// If work returns while it leads, that resigns, and Lead returns its error. If ctx ends, Lead resigns or leaves the queue, and its error
// matches that of ctx. It outlasts outages, but not what asking again cannot cure, such as a wrong password.
//
// The leadership is an exclusive lock that only this process renews, so it ends within its TTL if the process is suspended or cut off.
// The options [WithTTL], [WithPriority], [WithEphemeral] and [WithMaxHold] apply.
func (l *Locks) Lead(ctx context.Context, key, value string, work func(context.Context, *Lock) error, options ...Option) error {
	r, err := newCampaignRequest(key, value, options)
	if err != nil {
		return err
	}
	for {
		lock, err := l.acquire(ctx, nil, r)
		switch {
		case err == nil:
			if isOver, err := serveTerm(ctx, lock, work); isOver {
				return err
			}
		case ctx.Err() != nil || endsCampaign(err):
			return err
		default:
			l.logger.Warn("a campaign has failed, and is tried again", "key", key, "error", err.text)
			select {
			case <-time.After(campaignInterval):
			case <-ctx.Done():
			case <-l.closed:
			}
		}
	}
}

// serveTerm calls work and releases the lock. It reports whether that ends the campaign.
func serveTerm(ctx context.Context, lock *Lock, work func(context.Context, *Lock) error) (isOver bool, err error) {
	wasLost := false
	// A loss that only the release finds has interrupted no work.
	_ = lock.runAndRelease(ctx, func(ctx context.Context, lock *Lock) error {
		err = work(ctx, lock)
		wasLost = lock.Err() != nil
		return nil
	})
	switch cause := ctx.Err(); {
	case cause != nil && errors.Is(err, cause):
		return true, err
	case cause != nil:
		return true, errors.Join(cause, err)
	case wasLost && err != nil && !errors.Is(err, ErrLost) && !errors.Is(err, context.Canceled):
		lock.acquisition.locks.logger.Warn("the work of a lost leadership has failed", "key", lock.Key(), "error", err)
	}
	return !wasLost, err
}

func endsCampaign(err *Error) bool {
	return slices.ContainsFunc([]error{ErrCanceled, ErrUnsupportedServer, ErrInvalid, context.DeadlineExceeded}, err.is) ||
		slices.Contains([]string{"ERR", "WRONGTYPE", "NOPERM", "NOAUTH", "WRONGPASS"}, err.Code)
}

// Leader returns who leads now, or nil.
func (l *Locks) Leader(ctx context.Context, key string) (*Leader, error) {
	holders, err := l.Holders(ctx, key)
	if err != nil || len(holders) == 0 || holders[0].Fence == 0 {
		return nil, err
	}
	return &Leader{Value: holders[0].Meta, Owner: holders[0].Owner, Fence: holders[0].Fence}, nil
}
