// Runs blocks of the Go package on request. Its argument is the client's settings as JSON.
// tests/clients/python/packages/driver.py describes the requests and events.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"log"
	"maps"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"

	lockgate "lockgate.invalid/lockgate.git/clients/go"
)

type fields map[string]any

type task struct {
	ctx    context.Context
	cancel context.CancelFunc
	inbox  chan *request
}

type driver struct {
	locks     *lockgate.Locks
	isStopped atomic.Bool
	outputMu  sync.Mutex
}

func main() {
	var given settings
	if err := json.Unmarshal([]byte(os.Args[1]), &given); err != nil {
		log.Fatal(err)
	}
	client := connect(given)
	d := &driver{locks: lockgate.New(client, lockgate.WithPrefix(given.Prefix), lockgate.WithName(given.Name))}
	tasks := map[string]*task{}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		r := &request{}
		if err := json.Unmarshal(input.Bytes(), r); err != nil {
			log.Fatal(err)
		}
		d.dispatch(r, tasks)
	}
	if err := errors.Join(d.locks.Close(), client.Close(), awaitNoGoroutines()); err != nil {
		log.Fatal(err)
	}
}

func (d *driver) dispatch(r *request, tasks map[string]*task) {
	if r.Op == "hold" || r.Op == "lead" {
		r.task = &task{inbox: make(chan *request, 100)}
		r.task.ctx, r.task.cancel = context.WithCancel(context.Background())
		tasks[r.ID] = r.task
	}
	switch {
	case r.To != "":
		tasks[r.To].inbox <- r
	case r.Op == "hold":
		go d.hold(d.locks, r)
	case r.Op == "lead":
		go d.lead(r)
	case r.Op == "observe":
		go d.observe(r)
	case r.Op == "leader":
		go d.showLeader(r)
	case r.Op == "cancel":
		tasks[r.ID].cancel()
	case r.Op == "close":
		go func() { d.emit("locks", "closed", describe(d.locks.Close())) }()
	case r.Op == "contend":
		go d.contend(r)
	case r.Op == "stop":
		d.isStopped.Store(true)
	}
}

type locker interface {
	AcquireAll(context.Context, []string, ...lockgate.Option) (*lockgate.Lock, error)
}

func (d *driver) hold(through locker, r *request) {
	acquire := through.AcquireAll
	if r.IsAny {
		acquire = d.locks.AcquireAny
	}
	lock, err := acquire(r.task.ctx, r.Key, r.Options.toPackage()...)
	if err == nil {
		d.emit(r.ID, "held", describeGrant(lock))
		context.AfterFunc(lock.Context(), func() {
			if errors.Is(context.Cause(lock.Context()), lockgate.ErrLost) {
				d.emit(r.ID, "lost", nil)
			}
		})
		err = d.serveBlock(lock, r)
		err = errors.Join(lock.Release(), err)
	}
	d.emit(r.ID, "done", describe(err))
}

func (d *driver) serveBlock(lock *lockgate.Lock, r *request) error {
	for {
		select {
		case <-r.task.ctx.Done():
			return r.task.ctx.Err()
		case inner := <-r.task.inbox:
			switch {
			case inner.Op == "end":
				return nil
			case inner.Op == "guard":
				d.emit(r.ID, "guarded", describe(lock.Guard(r.task.ctx, inner.Command...).Err()))
			case inner.IsAwaited:
				d.hold(lock, inner)
			case inner.IsThrough:
				go d.hold(lock, inner)
			default:
				go d.hold(d.locks, inner)
			}
		}
	}
}

func (d *driver) contend(r *request) {
	var group sync.WaitGroup
	for range r.Tasks {
		group.Go(func() {
			for !d.isStopped.Load() {
				d.takeTurn(r.Keys[rand.N(len(r.Keys))])
			}
		})
	}
	group.Wait()
	d.emit("load", "done", nil)
}

func (d *driver) takeTurn(key string) {
	patience := 10 * time.Minute
	if rand.N(5) == 0 {
		patience = rand.N(200 * time.Millisecond)
	}
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	err := d.locks.Do(ctx, key, func(_ context.Context, lock *lockgate.Lock) error {
		start := now()
		time.Sleep(rand.N(10 * time.Millisecond))
		d.emit("load", "worked", fields{"key": key, "fence": lock.Fence(), "start": start})
		return nil
	})
	if errors.Is(err, context.DeadlineExceeded) {
		d.emit("load", "cancelled", nil)
	} else if err != nil {
		d.emit("load", "failed", describe(err))
	}
}

func (d *driver) emit(id, event string, more fields) {
	line := fields{"id": id, "event": event, "at": now()}
	maps.Copy(line, more)
	d.outputMu.Lock()
	defer d.outputMu.Unlock()
	if err := json.NewEncoder(os.Stdout).Encode(line); err != nil {
		log.Fatal(err)
	}
}

// now reads the clock that all drivers share.
func now() float64 {
	var reading unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &reading); err != nil {
		log.Fatal(err)
	}
	return float64(reading.Nano()) / 1e9
}
