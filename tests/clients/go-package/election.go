package main

import (
	"context"

	lockgate "lockgate.invalid/lockgate.git/clients/go"
)

func (d *driver) lead(r *request) {
	err := d.locks.Lead(r.task.ctx, r.Key[0], r.Value, func(ctx context.Context, lock *lockgate.Lock) error {
		d.emit(r.ID, "held", describeGrant(lock))
		for {
			select {
			case <-ctx.Done():
				if lock.Err() != nil {
					d.emit(r.ID, "lost", nil)
				}
				return nil
			case inner := <-r.task.inbox:
				if inner.Op == "end" {
					return nil
				}
				d.emit(r.ID, "guarded", describe(lock.Guard(ctx, inner.Command...).Err()))
			}
		}
	}, r.Options.toPackage()...)
	d.emit(r.ID, "done", describe(err))
}

func (d *driver) observe(r *request) {
	for leader, err := range d.locks.Observe(context.Background(), r.Key[0]) {
		if err != nil {
			d.emit(r.ID, "done", describe(err))
			return
		}
		d.emit(r.ID, "leader", describeLeader(leader))
	}
	d.emit(r.ID, "done", describe(nil))
}

func (d *driver) showLeader(r *request) {
	if leader, err := d.locks.Leader(context.Background(), r.Key[0]); err != nil {
		d.emit(r.ID, "done", describe(err))
	} else {
		d.emit(r.ID, "leader", describeLeader(leader))
	}
}

func describeLeader(leader *lockgate.Leader) fields {
	if leader == nil {
		return fields{"value": nil, "owner": nil, "fence": nil}
	}
	return fields{"value": leader.Value, "owner": leader.Owner, "fence": leader.Fence}
}
