// Package ports manages the addresses on which a node listens. It limits how many connections each
// accepts and how long one may be silent. TLS ends here. On the peer port the package separates the
// connections of other nodes from those of gRPC. It does not know what is served on a port.
package ports

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
)

// Options say where a node listens and which addresses it tells others.
type Options struct {
	Listen, Peer, HTTP string // HOST:PORT to bind, for clients, other nodes, and health checks

	// Advertise and AdvertisePeer are the addresses that clients and other nodes are told;
	// empty: the bound ones.
	Advertise, AdvertisePeer string

	Joins       bool              // the node forms a cluster with others, which must be able to reach it
	Connections int               // clients' connections at most, if the process may open so many files; 0: 10,000
	Observe     *observe.Listener // from observe.Join
}

// Ports are a node's three.
type Ports struct{ Client, Peer, HTTP *Port }

// How many connections a port takes. Each node has three streams to each other one.
const (
	defaultConnections = 10_000 // of clients
	peerConnections    = 1_000
	httpConnections    = 1_000
)

// Open binds all three ports or none.
func Open(o Options) (*Ports, error) {
	requested, spare := cmp.Or(o.Connections, defaultConnections), engine.SpareFiles(2)
	clients, peers, web := divideFiles(spare, requested)
	remedy := "raise --max-connections"
	if clients < requested {
		remedy = "raise the node's limit of open files"
	}
	p := &Ports{
		Client: &Port{
			name: "client", limit: clients, clientAuth: tlsconn.Users, protocol: "h2",
			rejection: goAway(fmt.Sprintf("the node has its %d client connections; close some, or %s", clients, remedy)),
		},
		Peer: &Port{
			name:       "peer",
			limit:      peers,
			clientAuth: tlsconn.Nodes,
			protocol:   "h2",
			rejection:  goAway(fmt.Sprintf("the node has its %d peer connections", peers)),
		},
		HTTP: &Port{
			name: "http", limit: web, clientAuth: tlsconn.AnyClient, protocol: "http/1.1",
			rejection: []byte("HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 24\r\n\r\ntoo " +
				"many connections now"),
		},
	}
	for _, b := range [...]struct {
		port              *Port
		flag, addr        string
		advertise, others string
		joins             bool
	}{
		{p.Client, "listen", o.Listen, "advertise", o.Advertise, o.Joins},
		{p.Peer, "peer", o.Peer, "advertise-peer", o.AdvertisePeer, o.Joins},
		{p.HTTP, "http", o.HTTP, "http", "", false},
	} {
		b.port.listener = o.Observe
		var err error
		if b.port.tcp, err = listen(b.flag, b.addr); err == nil {
			b.port.Address, err = advertisedAddress(b.advertise, b.others, b.addr, b.port.tcp.Addr(), b.joins)
		}
		if err != nil {
			_ = p.Close() // err says more
			return nil, err
		}
	}
	return p, nil
}

// EnableTLS has all ports encrypt their connections from now on. Call it before they have
// listeners.
func (p *Ports) EnableTLS(s *tlsconn.Layer) { p.Client.tls, p.Peer.tls, p.HTTP.tls = s, s, s }

// divideFiles divides the files that the stores leave among the connections of the three ports. A tenth
// is for connections to other nodes.
func divideFiles(spare, requested int) (clients, peers, web int) {
	peers, web = min(peerConnections, spare/10), min(httpConnections, spare/10)
	return min(requested, spare-spare/10-peers-web), peers, web
}

// Close gives the ports up.
func (p *Ports) Close() error { return errors.Join(p.HTTP.Close(), p.Peer.Close(), p.Client.Close()) }

// goAway returns the refusal of a gRPC client: an HTTP/2 server's preface, and a GOAWAY that
// carries text.
func goAway(text string) []byte {
	const settings, goaway, enhanceYourCalm = 4, 7, 11
	b := []byte{0, 0, 0, settings, 0, 0, 0, 0, 0}
	b = append(b, 0, 0, byte(8+len(text)), goaway, 0, 0, 0, 0, 0)
	b = binary.BigEndian.AppendUint32(b, 0) // no stream was looked at
	b = binary.BigEndian.AppendUint32(b, enhanceYourCalm)
	return append(b, text...)
}
