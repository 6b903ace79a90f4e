package lockgate

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"lockgate.invalid/lockgate.git/clients/go/internal/resp"
)

// sentinelAddress is what go-redis puts in the options of a Sentinel client in place of an address.
const sentinelAddress = "FailoverClient"

// dialer finds the nodes and the settings of the user's client. It hides the differences between plain, Sentinel and cluster clients.
type dialer struct {
	client redis.UniversalClient

	mu sync.Mutex
	// The nodes that an earlier connection has found. The client itself may wait long for one that is frozen.
	known []*redis.Options
	turn  int
}

// chooseNode returns the settings for a new connection. Successive replacements go to different nodes, if there are several.
func (d *dialer) chooseNode(ctx context.Context, isReplacement bool) (*redis.Options, error) {
	if isReplacement {
		if node := d.nextKnownNode(); node != nil {
			return node, nil
		}
	}
	nodes, err := listNodes(ctx, d.client)
	if err != nil {
		return nil, err
	}
	if len(nodes) == 0 {
		return nil, errors.New("the client knows no node")
	}
	if len(nodes) > 1 {
		// That spreads processes over the nodes.
		rand.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
		d.remember(nodes)
	}
	return nodes[len(nodes)-1], nil
}

// nextKnownNode returns nil once in each round, so that the client is asked for nodes that are new.
func (d *dialer) nextKnownNode() *redis.Options {
	d.mu.Lock()
	defer d.mu.Unlock()
	at := d.turn % (len(d.known) + 1)
	d.turn++
	if at == len(d.known) {
		return nil
	}
	return d.known[at]
}

func (d *dialer) remember(nodes []*redis.Options) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.known, d.turn = nodes, 0
}

// findSentinels remembers the other nodes of a client from NewFailoverClusterClient. Every node is a Sentinel, and answers for any name.
//
// A client from NewFailoverClient has to find them itself: its dialer ignores the address, and hides that of the program.
func (d *dialer) findSentinels(c *connection, model *redis.Options) {
	if !hasOwnSlots(d.client) {
		return
	}
	reply, err := c.call("SENTINEL", "SENTINELS", "lockgate")
	if err != nil {
		return
	}
	var nodes []*redis.Options
	for _, sentinel := range resp.ToMaps(reply) {
		node := *model
		node.Addr = net.JoinHostPort(sentinel.Text("ip"), sentinel.Text("port"))
		nodes = append(nodes, &node)
	}
	d.remember(nodes)
}

// dial opens a socket with the client's own dialer, which may add a protection or a tunnel.
func dial(ctx context.Context, node *redis.Options, isReplacement bool) (net.Conn, error) {
	if isReplacement && node.Addr == sentinelAddress {
		defer time.AfterFunc(stallLimit, func() { dropSentinel(node) }).Stop()
	}
	return node.Dialer(ctx, node.Network, node.Addr)
}

// dropSentinel makes a Sentinel client give up the Sentinel that it asks for the master, and turn to all of them. If that node hangs, the
// client would do so only after eight read timeouts, which is longer than a lease. It does so at once after a question has failed with
// any error but a context's.
func dropSentinel(node *redis.Options) {
	ctx, cancel := context.WithTimeout(context.Background(), stallLimit)
	defer cancel()
	if socket, err := node.Dialer(overdueContext{ctx}, node.Network, node.Addr); err == nil {
		_ = socket.Close()
	}
}

// overdueContext has ended from the start, with errSentinelOverdue. Once its parent has ended it has that error, so that a dial which had to
// wait for the client's search does not drop the Sentinel that was just found.
type overdueContext struct {
	context.Context
}

func (overdueContext) Done() <-chan struct{} {
	done := make(chan struct{})
	close(done)
	return done
}

func (c overdueContext) Err() error {
	return cmp.Or(c.Context.Err(), errSentinelOverdue)
}

var errSentinelOverdue = errors.New("lockgate: the Sentinel's reply is overdue")
