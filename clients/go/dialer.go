package lockgate

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/auth"

	"lockgate.invalid/lockgate.git/clients/go/internal/resp"
)

// sentinelAddress is what go-redis puts in the options of a Sentinel client in place of an address.
const sentinelAddress = "FailoverClient"

type plainClient interface {
	Options() *redis.Options
}

type clusterClient interface {
	ForEachMaster(context.Context, func(context.Context, *redis.Client) error) error
}

type ringClient interface {
	GetShardClientForKey(key string) (*redis.Client, error)
}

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
	switch client := d.client.(type) {
	case plainClient:
		return client.Options(), nil
	case clusterClient:
		return d.chooseMaster(ctx, client)
	}
	return nil, newError(fmt.Sprintf("the settings of a %T cannot be read; pass the client of go-redis itself", d.client), ErrInvalid)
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

// chooseMaster picks at random, which spreads processes over the nodes.
func (d *dialer) chooseMaster(ctx context.Context, client clusterClient) (*redis.Options, error) {
	var mu sync.Mutex
	var nodes []*redis.Options
	err := client.ForEachMaster(ctx, func(_ context.Context, master *redis.Client) error {
		mu.Lock()
		defer mu.Unlock()
		nodes = append(nodes, master.Options())
		return nil
	})
	if err != nil {
		return nil, err
	}
	if len(nodes) == 0 {
		return nil, errors.New("the client knows no node")
	}
	rand.Shuffle(len(nodes), func(i, j int) { nodes[i], nodes[j] = nodes[j], nodes[i] })
	d.remember(nodes)
	return nodes[len(nodes)-1], nil
}

// canDialSentinels reports whether the other nodes of a Sentinel client can be reached as this socket was. A custom dialer, which
// go-redis does not reveal, may add a protection that they would lack.
func canDialSentinels(node *redis.Options, socket net.Conn) bool {
	_, isPlain := socket.(*net.TCPConn)
	_, isTLS := socket.(*tls.Conn)
	return node.Addr == sentinelAddress && (isPlain && node.TLSConfig == nil || isTLS && node.TLSConfig != nil)
}

// rememberSentinels takes the reply to SENTINEL SENTINELS, which lists the other nodes.
func (d *dialer) rememberSentinels(model *redis.Options, reply any) {
	var nodes []*redis.Options
	for _, sentinel := range resp.ToMaps(reply) {
		node := *model
		node.Addr = net.JoinHostPort(sentinel.Text("ip"), sentinel.Text("port"))
		node.Dialer = redis.NewDialer(&node)
		nodes = append(nodes, &node)
	}
	d.remember(nodes)
}

// loginCommands returns the commands that give a connection the client's user, database and name.
func loginCommands(ctx context.Context, node *redis.Options) ([][]string, error) {
	username, password, err := findCredentials(ctx, node)
	if err != nil {
		return nil, err
	}
	var commands [][]string
	if username != "" && (password != "" || node.AuthEmptyPassword) {
		commands = append(commands, []string{"AUTH", username, password})
	} else if password != "" {
		commands = append(commands, []string{"AUTH", password})
	}
	if node.DB != 0 {
		commands = append(commands, []string{"SELECT", strconv.Itoa(node.DB)})
	}
	if node.ClientName != "" {
		commands = append(commands, []string{"CLIENT", "SETNAME", node.ClientName})
	}
	return commands, nil
}

func findCredentials(ctx context.Context, node *redis.Options) (username, password string, err error) {
	switch {
	case node.StreamingCredentialsProvider != nil:
		return readStreamedCredentials(node.StreamingCredentialsProvider)
	case node.CredentialsProviderContext != nil:
		return node.CredentialsProviderContext(ctx)
	case node.CredentialsProvider != nil:
		username, password = node.CredentialsProvider()
		return username, password, nil
	}
	return node.Username, node.Password, nil
}

// updateIgnorer has a size, so that a provider can tell two of them apart by their addresses.
type updateIgnorer struct{ _ byte }

func (*updateIgnorer) OnNext(auth.Credentials) {}
func (*updateIgnorer) OnError(error)           {}

// readStreamedCredentials returns the present credentials. A connection that the server closes at their end is replaced.
func readStreamedCredentials(provider auth.StreamingCredentialsProvider) (username, password string, err error) {
	credentials, unsubscribe, err := provider.Subscribe(&updateIgnorer{})
	if err != nil {
		return "", "", err
	}
	username, password = credentials.BasicAuth()
	return username, password, unsubscribe()
}
