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
	// For connections that must not be cut: no command waits behind another.
	isAlwaysIsolated bool

	mu             sync.Mutex
	connections    []*connection
	lastOpened     *connection
	isolatesUntil  time.Time
	isInterrupted  bool
	holdCount      int
	closesWhenIdle bool
}

// move puts the link on a connection for a call of that kind. It may not be ready yet, or have just failed. preferred is taken if it is as
// good as any.
func (s *session) move(used *link, name holdName, preferred *connection, kind callKind) {
	if used.connection != nil {
		if failure := used.failure(); failure != nil {
			s.logFailure(failure)
		}
		used.detach(name)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	chosen := s.choose(preferred, kind, time.Now())
	*used = link{chosen, chosen.attach(name)}
}

func (s *session) choose(preferred *connection, kind callKind, now time.Time) *connection {
	s.connections = slices.DeleteFunc(s.connections, func(c *connection) bool {
		failure := c.failure()
		if failure == errCut {
			s.isolatesUntil = now.Add(isolationPeriod)
		}
		return failure != nil
	})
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
	limit := maxConnections
	if kind != ordinaryCall {
		limit = maxUrgentConnections
	}
	if at := chooseByLoad(loads, s.isAlwaysIsolated || now.Before(s.isolatesUntil), limit); at >= 0 {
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
	if !errors.Is(failure, errUnused) && !s.setInterrupted(true) {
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

// sessions are those of one client. Ephemeral holds end with their connection, so nothing else may give a
// reason to close it.
type sessions struct {
	regular   *session
	ephemeral *session
}
