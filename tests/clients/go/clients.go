package main

import (
	"context"
	"errors"
	"net"
	"sync"

	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
)

// A clientID without a name stands for a client that is not shared.
type clientID struct {
	port string
	name string
}

// A client has what one application would have: the connections to one server, and the library objects on top of them.
type client struct {
	id    clientID
	users int // Guarded by the clientTable.

	mutex   sync.Mutex
	objects map[any]any
	closers []func() error
}

// shared returns the client's object for the key, and creates it on first use. The second result of create closes it, and may be nil.
func shared[T any](c *client, key any, create func() (T, func() error, error)) (T, error) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	if object, ok := c.objects[key]; ok {
		return object.(T), nil
	}
	object, closer, err := create()
	if err != nil {
		return object, err
	}
	c.objects[key] = object
	if closer != nil {
		c.closers = append(c.closers, closer)
	}
	return object, nil
}

func (c *client) address() string {
	return net.JoinHostPort("127.0.0.1", c.id.port)
}

func (c *client) goRedis() (redis.UniversalClient, error) {
	return shared(c, "go-redis", func() (redis.UniversalClient, func() error, error) {
		pool := redis.NewClient(&redis.Options{Addr: c.address()})
		if err := pool.Ping(context.Background()).Err(); err != nil {
			return nil, nil, errors.Join(err, pool.Close())
		}
		return pool, pool.Close, nil
	})
}

func (c *client) rueidisOption() rueidis.ClientOption {
	return rueidis.ClientOption{InitAddress: []string{c.address()}}
}

func (c *client) close() error {
	var err error
	for _, closer := range c.closers {
		err = errors.Join(err, closer())
	}
	return err
}

// A clientTable counts the users of each client, and closes it when the last one leaves.
type clientTable struct {
	mutex sync.Mutex
	named map[clientID]*client
}

var clients = clientTable{named: map[clientID]*client{}}

func (t *clientTable) join(id clientID) *client {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	c, ok := t.named[id]
	if !ok {
		c = &client{id: id, objects: map[any]any{}}
		if id.name != "" {
			t.named[id] = c
		}
	}
	c.users++
	return c
}

func (t *clientTable) leave(c *client) error {
	t.mutex.Lock()
	c.users--
	isLast := c.users == 0
	if isLast {
		delete(t.named, c.id)
	}
	t.mutex.Unlock()
	if isLast {
		return c.close()
	}
	return nil
}
