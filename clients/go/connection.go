package lockgate

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"lockgate.invalid/lockgate.git/clients/go/internal/resp"
)

const (
	// Replies come in order, so a command for a master that hangs delays all later ones. After this long, others use another connection.
	stallLimit = 300 * time.Millisecond
	// A stall is checked again after this long, so that a process which was paused first reads its socket.
	stallRecheck = 50 * time.Millisecond
	// A connection that owes a reply for this long is closed, because its node may be frozen or cut off.
	silenceLimitSeconds = 4
	idleLimitSeconds    = 10
)

type callKind int

const (
	ordinaryCall callKind = iota
	// An urgent call does not wait behind one that hangs. The connection is cut instead, and all ask again on separate ones.
	urgentCall
	// An ephemeral call gets as many connections as an urgent one, but cuts none.
	ephemeralCall
	// A poll ends when another command follows it, so it delays nothing.
	pollCall
)

// call is one or more commands that were sent together.
type call struct {
	count int
	kind  callKind
	// No other command was unanswered when it was sent.
	isFirstInLine bool
	replies       []any
	done          chan struct{}
}

// connection pipelines the commands of its listeners, and polls for their outcomes. It never reconnects or resends.
type connection struct {
	openedAt time.Time
	// Closed after the handshake.
	ready chan struct{}
	// Ends with the connection. Its cause is an *Error.
	ctx    context.Context
	cancel context.CancelCauseFunc

	listeners *listeners

	// Keeps calls in the order of their bytes. It is taken before mu, which the reader needs while a write blocks.
	writeMu sync.Mutex
	socket  net.Conn
	output  []byte

	mu      sync.Mutex
	pending []*call
	// The pending calls, except for the poll.
	callCount int
	// A hold has chosen the connection, and is about to send a command.
	isClaimed  bool
	quietSince time.Time
	// cutIfStalled is running.
	isWatched bool
	// Counted in ticks, so that a process that was suspended does not take its node for silent.
	silentSeconds int
	idleSeconds   int
}

func newConnection() *connection {
	c := &connection{openedAt: time.Now(), ready: make(chan struct{}), listeners: newListeners()}
	c.ctx, c.cancel = context.WithCancelCause(context.Background())
	return c
}

// start begins to use the socket.
func (c *connection) start(socket net.Conn) {
	c.socket = socket
	go c.read()
}

func (c *connection) close(cause error) {
	c.cancel(fromClient(cause))
}

// failure returns why the connection has ended, or nil.
func (c *connection) failure() *Error {
	err, _ := context.Cause(c.ctx).(*Error)
	return err
}

func (c *connection) isReady() bool {
	return isClosed(c.ready)
}

func (c *connection) awaitReady() *Error {
	select {
	case <-c.ready:
	case <-c.ctx.Done():
	}
	return c.failure()
}

func (c *connection) send(kind callKind, commands ...[]string) *call {
	sent := &call{count: len(commands), kind: kind, done: make(chan struct{})}
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	c.addPending(sent)
	c.output = c.output[:0]
	for _, command := range commands {
		c.output = resp.Append(c.output, command)
	}
	if _, err := c.socket.Write(c.output); err != nil {
		c.close(err)
	}
	return sent
}

func (c *connection) addPending(sent *call) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pending = append(c.pending, sent)
	if sent.kind == pollCall {
		return
	}
	if c.callCount == 0 {
		sent.isFirstInLine = true
		c.quietSince = time.Now()
	}
	c.callCount++
	c.isClaimed = c.isClaimed && !c.isReady()
	if sent.kind == urgentCall && !sent.isFirstInLine && !c.isWatched {
		c.isWatched = true
		go c.cutIfStalled()
	}
}

var errCut = newError("a reply was overdue, so the connection was replaced", ErrUnavailable)

// cutIfStalled runs for as long as an urgent call waits behind another.
func (c *connection) cutIfStalled() {
	for wasStalled := false; c.failure() == nil; {
		sleep(stallRecheck, c.ctx.Done())
		if !c.keepWatching() {
			return
		}
		isStalled := c.load(time.Now()).isStalled
		if isStalled && wasStalled {
			c.close(errCut)
		}
		wasStalled = isStalled
	}
}

func (c *connection) keepWatching() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	first := slices.IndexFunc(c.pending, func(sent *call) bool { return sent.kind != pollCall })
	c.isWatched = slices.ContainsFunc(c.pending[first+1:], func(sent *call) bool { return sent.kind == urgentCall })
	return c.isWatched
}

// await returns the replies, and the error of the first. With mayAbandon it gives up when the connection stalls.
func (c *connection) await(sent *call, mayAbandon bool) ([]any, *Error) {
	for !isClosed(sent.done) {
		if failure := c.failure(); failure != nil {
			return nil, newError(failure.text, ErrUnavailable, failure)
		}
		var stalled <-chan time.Time
		if mayAbandon {
			if c.load(time.Now()).isStalled {
				return nil, errOverdue
			}
			stalled = time.After(stallLimit / 4)
		}
		select {
		case <-sent.done:
		case <-c.ctx.Done():
		case <-stalled:
		}
	}
	if text, ok := sent.replies[0].(resp.Error); ok {
		return nil, fromReply(string(text))
	}
	return sent.replies, nil
}

var errOverdue = newError("its reply is overdue", ErrUnavailable)

func (c *connection) call(command ...string) (any, *Error) {
	replies, err := c.await(c.send(ordinaryCall, command), false)
	if err != nil {
		return nil, err
	}
	return replies[0], nil
}

func (c *connection) read() {
	input := bufio.NewReader(c.socket)
	for {
		reply, err := resp.Read(input)
		if err == nil {
			err = c.deliver(reply)
		}
		if err != nil {
			c.close(err)
			return
		}
	}
}

func (c *connection) deliver(reply any) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.pending) == 0 {
		return fmt.Errorf("the server has said %v", reply)
	}
	c.silentSeconds = 0
	c.quietSince = time.Now()
	first := c.pending[0]
	first.replies = append(first.replies, reply)
	if len(first.replies) == first.count {
		c.pending = c.pending[1:]
		if first.kind != pollCall {
			c.callCount--
		}
		close(first.done)
	}
	return nil
}

// poll fetches outcomes while a listener watches for them, until the connection ends.
func (c *connection) poll() {
	for c.listeners.awaitWatcher(c.ctx) {
		polledAt := time.Now()
		replies, err := c.await(c.send(pollCall, []string{"LOCK.POLL", "WAIT", "1000"}), false)
		if err != nil {
			c.close(errors.New(err.text))
			return
		}
		for _, entry := range resp.ToMaps(replies[0]) {
			c.listeners.deliver(entry, polledAt)
		}
	}
}

// supervise closes the connection if its node is silent, and returns at its end. It calls onIdle if the connection has long been unused.
func (c *connection) supervise(onIdle func()) {
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for {
		select {
		case <-c.ctx.Done():
			return
		case <-ticker.C:
		}
		switch isSilent, isIdle := c.countSecond(); {
		case isSilent:
			c.close(fmt.Errorf("no reply for %d s", silenceLimitSeconds))
		case isIdle:
			onIdle()
		}
	}
}

func (c *connection) countSecond() (isSilent, isIdle bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.pending) > 0 || !c.isReady() {
		c.silentSeconds++
	}
	if c.listeners.isEmpty() {
		c.idleSeconds++
	}
	return c.silentSeconds > silenceLimitSeconds, c.idleSeconds >= idleLimitSeconds
}

func (c *connection) attach(name holdName) *listener {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.isClaimed = true
	c.idleSeconds = 0
	return c.listeners.add(name)
}

func (c *connection) detach(name holdName) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.isClaimed = false
	c.listeners.remove(name)
}

func (c *connection) load(now time.Time) load {
	c.mu.Lock()
	defer c.mu.Unlock()
	result := load{calls: c.callCount, isStalled: c.isReady() && c.callCount > 0 && now.Sub(c.quietSince) >= stallLimit}
	if c.isClaimed {
		result.calls++
	}
	return result
}

func isClosed(signal <-chan struct{}) bool {
	select {
	case <-signal:
		return true
	default:
		return false
	}
}
