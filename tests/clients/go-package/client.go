package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log"
	"net"
	"os"
	"strconv"

	"github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"
)

type settings struct {
	Mode, Host, Username, Password, CA, Prefix, Name string
	Port, DB, Protocol                               int
	OtherPort                                        int `json:"other_port"`
	// With this, the client has a Dialer that connects from this address, and an OnConnect that gives it the name.
	Source  string
	Timeout *float64
}

// The tests expect no error output.
func init() {
	logging.Disable()
}

func connect(given settings) redis.UniversalClient {
	address := net.JoinHostPort(given.Host, strconv.Itoa(given.Port))
	other := net.JoinHostPort(given.Host, strconv.Itoa(given.OtherPort))
	options := &redis.UniversalOptions{
		Addrs: []string{address}, Username: given.Username, Password: given.Password, DB: given.DB, Protocol: given.Protocol,
		ReadTimeout: toDuration(given.Timeout), IsClusterMode: given.Mode == "cluster",
	}
	if given.CA != "" {
		certificate, err := os.ReadFile(given.CA)
		if err != nil {
			log.Fatal(err)
		}
		options.TLSConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		options.TLSConfig.RootCAs.AppendCertsFromPEM(certificate)
	}
	if given.Source != "" {
		options.Dialer = (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(given.Source)}}).DialContext
		options.OnConnect = func(ctx context.Context, conn *redis.Conn) error { return conn.ClientSetName(ctx, given.Name).Err() }
	}
	switch given.Mode {
	case "sentinel cluster":
		options.MasterName, options.Addrs = "mymaster", []string{address, other}
		return redis.NewFailoverClusterClient(options.Failover())
	case "sentinel":
		options.MasterName, options.Addrs = "mymaster", []string{address, other}
	case "ring":
		return redis.NewRing(&redis.RingOptions{Addrs: map[string]string{"only": address}})
	}
	return redis.NewUniversalClient(options)
}
