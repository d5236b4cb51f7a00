// Package ports manages the sockets on which a node listens. It limits the number of connections on
// each port, closes new connections that stay idle, and terminates TLS. It separates gRPC
// connections from those of the node-to-node transport on the peer port, and from other HTTP
// connections on the client port. It is independent of the services that run on a port.
package ports

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/tlsconn"
)

// Options specifies where a node listens and which addresses it advertises.
type Options struct {
	Listen, Peer, HTTP string // HOST:PORT to bind for clients, peers and health checks, respectively

	// Advertise is the address that the node advertises to clients, and AdvertisePeer is the one
	// for other nodes. Each defaults to the address that the node has bound.
	Advertise, AdvertisePeer string

	Joins bool // the node is part of a multi-node cluster, so other nodes must reach it
	// Connections is the maximum number of client connections; 0 means 10,000. Open uses a lower
	// maximum if the process is not allowed to open enough files.
	Connections int
	Observe     *observe.Listener // create it with observe.Join, which ensures that no callback is nil
}

// Ports holds the three ports of a node.
type Ports struct{ Client, Peer, HTTP *Port }

// These constants limit the number of connections on each port. Every other node opens three
// connections to the peer port, one for each class of messages.
const (
	defaultConnections = 10_000 // the default for the client port
	peerConnections    = 1_000
	httpConnections    = 4_000 // includes the reserve
	// minHTTPConnections takes precedence over the client port's limit. It lets 1,000 workers poll
	// on one connection and ack on another.
	minHTTPConnections = 2_200
	healthConnections  = 100 // the size of the HTTP port's reserve
	// minPeerConnections admits four other nodes. Even a single node needs them, because nodes can
	// join it at any time.
	minPeerConnections = 4 * 3
)

// Open binds all three ports. If one of them fails, it releases the others.
func Open(o Options) (*Ports, error) {
	requested, spare := cmp.Or(o.Connections, defaultConnections), engine.SpareFiles()
	clients, peers, web := divideFiles(spare, requested)
	if clients < 1 {
		return nil, fault.New(fault.Invalid, "the limit of open files is too low for the node's connections").
			WithRemedy("raise it to at least 1024 with ulimit -n or LimitNOFILE; 20000 or more is best")
	}
	remedy := "raise --max-connections"
	if clients < requested {
		remedy = "raise the node's limit of open files"
	}
	health := max(1, min(healthConnections, web/10))
	p := &Ports{
		Client: &Port{
			name: "client", limit: clients, clientAuth: tlsconn.Users, protocols: []string{alpnHTTP2, alpnHTTP1},
			rejection: goAway(fmt.Sprintf("the node has reached its limit of %d client connections; close some, or %s",
				clients, remedy)),
		},
		Peer: &Port{
			name:       "peer",
			limit:      peers,
			clientAuth: tlsconn.Nodes,
			protocols:  []string{alpnHTTP2},
			rejection:  goAway(fmt.Sprintf("the node has reached its limit of %d peer connections", peers)),
		},
		HTTP: &Port{
			name: "http", limit: web - health, clientAuth: tlsconn.AnyClient, protocols: []string{alpnHTTP1},
			reserve: &reserve{size: health, freed: make(chan struct{}, 1)},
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
			_ = p.Close() // err is the more useful error
			return nil, err
		}
	}
	return p, nil
}

// EnableTLS makes all ports encrypt new connections. Call it before creating their listeners.
func (p *Ports) EnableTLS(s *tlsconn.Layer) { p.Client.tls, p.Peer.tls, p.HTTP.tls = s, s, s }

// divideFiles divides the available file descriptors among the three ports, and returns their
// connection limits. The argument `spare` is the number of descriptors that the stores do not need.
// The function keeps a tenth of them for outgoing connections to other nodes.
func divideFiles(spare, requested int) (clients, peers, web int) {
	peers = min(peerConnections, max(minPeerConnections, spare/10))
	left := spare - spare/10 - peers
	clients = min(requested, left-min(minHTTPConnections, spare/5))
	return clients, peers, min(httpConnections, left-clients)
}

// Close closes all three ports.
func (p *Ports) Close() error { return errors.Join(p.HTTP.Close(), p.Peer.Close(), p.Client.Close()) }

// goAway returns the bytes to send to a gRPC client in order to reject it. They consist of an
// HTTP/2 server preface and a GOAWAY frame. The frame carries the given text as its debug data.
func goAway(text string) []byte {
	const settings, goaway, enhanceYourCalm = 4, 7, 11
	b := []byte{0, 0, 0, settings, 0, 0, 0, 0, 0}
	b = append(b, 0, 0, byte(8+len(text)), goaway, 0, 0, 0, 0, 0)
	b = binary.BigEndian.AppendUint32(b, 0) // last stream ID: no stream was processed
	b = binary.BigEndian.AppendUint32(b, enhanceYourCalm)
	return append(b, text...)
}
