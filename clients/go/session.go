package lockgate

import (
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"
)

const (
	// The pause between attempts to connect, or to repeat a command that could not be served.
	retryInterval = 100 * time.Millisecond
	// For this long after a stall, each command gets a connection on which no other is unanswered.
	isolationPeriod = 6 * time.Second
)

var errUnused = errors.New("it was closed")

// link is a hold's use of a connection.
type link struct {
	*connection
	*listener
}

// session has the connections of many holds. All share one, which opens on demand. There are more only while replies are overdue.
type session struct {
	dialer *dialer
	logger *slog.Logger

	mu             sync.Mutex
	connections    []*connection
	lastOpened     *connection
	isolatesUntil  time.Time
	isInterrupted  bool
	holdCount      int
	closesWhenIdle bool
}

// attach adds the hold to a connection, which may not be ready yet or have just failed. It takes preferred if that is as good as any.
func (s *session) attach(name holdName, preferred *connection) link {
	s.mu.Lock()
	defer s.mu.Unlock()
	chosen := s.choose(preferred, time.Now())
	return link{chosen, chosen.attach(name)}
}

func (s *session) choose(preferred *connection, now time.Time) *connection {
	s.connections = slices.DeleteFunc(s.connections, func(c *connection) bool { return c.failure() != nil })
	candidates := s.connections
	if at := slices.Index(candidates, preferred); at > 0 {
		candidates = slices.Concat(candidates[at:], candidates[:at])
	}
	loads := make([]load, len(candidates))
	for at, candidate := range candidates {
		loads[at] = candidate.load(now)
		if loads[at].isStalled {
			s.isolatesUntil = now.Add(isolationPeriod)
		}
	}
	if at := chooseByLoad(loads, now.Before(s.isolatesUntil)); at >= 0 {
		return candidates[at]
	}
	if last := s.lastOpened; last != nil && last.failure() != nil && now.Sub(last.openedAt) < retryInterval {
		return last
	}
	return s.open()
}

func (s *session) open() *connection {
	opened := newConnection()
	isReplacement := len(s.connections) > 0 || s.lastOpened != nil && !errors.Is(s.lastOpened.failure(), errUnused)
	s.connections = append(s.connections, opened)
	s.lastOpened = opened
	go connect(opened, s.dialer, isReplacement, s.logRecovery)
	go opened.supervise(func() { s.closeIfUnused(opened) })
	return opened
}

func (s *session) closeIfUnused(c *connection) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if c.listeners.isEmpty() {
		c.close(errUnused)
	}
}

// logFailure logs the first failure of an outage.
func (s *session) logFailure(failure *Error) {
	if !s.setInterrupted(true) {
		s.logger.Warn(failure.text)
	}
}

func (s *session) logRecovery() {
	if s.setInterrupted(false) {
		s.logger.Info("reconnected to Lockgate")
	}
}

func (s *session) setInterrupted(isInterrupted bool) (wasInterrupted bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	wasInterrupted, s.isInterrupted = s.isInterrupted, isInterrupted
	return wasInterrupted
}

func (s *session) addHold() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdCount++
}

func (s *session) removeHold() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.holdCount--
	s.closeIfIdle()
}

// close closes the connections as soon as they have no hold.
func (s *session) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closesWhenIdle = true
	s.closeIfIdle()
}

func (s *session) closeIfIdle() {
	if s.closesWhenIdle && s.holdCount == 0 {
		s.closeConnections()
	}
}

func (s *session) disconnect() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closeConnections()
}

func (s *session) closeConnections() {
	for _, c := range s.connections {
		c.close(errUnused)
	}
}

// sessions are those of one client, or of one shard of a ring. Ephemeral holds end with their connection, so nothing else may give a
// reason to close it.
type sessions struct {
	regular   *session
	ephemeral *session
}
