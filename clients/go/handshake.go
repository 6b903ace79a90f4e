package lockgate

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/maintnotifications"
)

// connect dials, logs in and checks the server. It then polls until the connection ends.
func connect(c *connection, d *dialer, isReplacement bool, onReady func()) {
	if err := shakeHands(c, d, isReplacement); err != nil {
		c.close(err)
		return
	}
	close(c.ready)
	onReady()
	c.poll()
}

func shakeHands(c *connection, d *dialer, isReplacement bool) error {
	node, err := d.chooseNode(c.ctx, isReplacement)
	if err != nil {
		return err
	}
	socket, err := dial(c.ctx, node, isReplacement)
	if err != nil {
		return err
	}
	context.AfterFunc(c.ctx, func() { _ = socket.Close() })
	if err := logIn(c.ctx, node, socket); err != nil {
		return err
	}
	c.start(socket)
	d.findSentinels(c, node)
	return nil
}

// logIn has go-redis prepare the socket as it prepares the client's own, and checks the server. Only that gets every set-up right: the
// database of NewFailoverClusterClient, for one, is hidden in OnConnect.
func logIn(ctx context.Context, node *redis.Options, socket net.Conn) error {
	lent := &lentSocket{Conn: socket}
	client := redis.NewClient(&redis.Options{
		Addr: node.Addr, Dialer: func(context.Context, string, string) (net.Conn, error) { return lent, nil },
		DB: node.DB, ClientName: node.ClientName, OnConnect: node.OnConnect,
		Username: node.Username, Password: node.Password, AuthEmptyPassword: node.AuthEmptyPassword,
		CredentialsProvider: node.CredentialsProvider, CredentialsProviderContext: node.CredentialsProviderContext,
		StreamingCredentialsProvider: node.StreamingCredentialsProvider,

		Protocol: 2, DisableIdentity: true, MaintNotificationsConfig: &maintnotifications.Config{Mode: maintnotifications.ModeDisabled},
		PoolSize: 1, PipelinePoolSize: -1, MaxRetries: -1, ReadTimeout: -1, WriteTimeout: -1,
	})
	defer client.Close()
	err := client.Do(ctx, "LOCK.POLL").Err()
	if err != nil && strings.HasPrefix(strings.ToLower(err.Error()), "err unknown") {
		return newError("the server is not Lockgate: connect the client to a Lockgate node (port 7379 by default) in front of Redis", ErrUnsupportedServer)
	}
	if err == nil && node.OnConnect != nil {
		// It may have chosen RESP3.
		err = client.Do(ctx, "HELLO", 2).Err()
	}
	if err != nil {
		return err
	}
	return socket.SetDeadline(time.Time{})
}

// lentSocket is a socket that go-redis can use until it closes it, which leaves it open for its owner.
type lentSocket struct {
	net.Conn
	isReturned atomic.Bool
}

func (s *lentSocket) Read(data []byte) (int, error) {
	if s.isReturned.Load() {
		return 0, net.ErrClosed
	}
	return s.Conn.Read(data)
}

func (s *lentSocket) Write(data []byte) (int, error) {
	if s.isReturned.Load() {
		return 0, net.ErrClosed
	}
	return s.Conn.Write(data)
}

func (s *lentSocket) Close() error {
	s.isReturned.Store(true)
	return nil
}
