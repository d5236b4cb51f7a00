package transport

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// MaxRedialDelay is the longest pause between two attempts to reach a peer that does not respond,
// or that belongs to another cluster.
const MaxRedialDelay = backoffMax

// Callers takes the place of Links on a node that belongs to no cluster. The function gets the peer
// address of each node that dials this one, or "" if that node uses another protocol version. It is
// called concurrently.
//
// The caller gets no handshake in response. It therefore dials again within MaxRedialDelay, whereas
// a rejection would make it pause for much longer.
type Callers func(peer string)

// Serve reads the handshake of a connection for which Begins is true, and closes the connection.
func (report Callers) Serve(conn net.Conn) {
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(dialTimeout)) // if this fails, so does the next read
	if h, err := readGreeting(conn); err == nil {
		report(h.node.Peer)
	}
}

// readGreeting reads the handshake of a dialing node that uses the TCP or the HTTP carrier.
func readGreeting(r io.Reader) (handshake, error) {
	var first [len(Preface)]byte
	if _, err := io.ReadFull(r, first[:]); err != nil {
		return handshake{}, err
	}
	if string(first[:]) == Preface {
		return readHandshake(r)
	}
	head := io.LimitReader(io.MultiReader(strings.NewReader(httpPreface), r), maxHead)
	request, err := http.ReadRequest(bufio.NewReader(head))
	if err != nil {
		return handshake{}, err
	}
	return readHeader(request.Header)
}

// Register is like Links.Register.
func (report Callers) Register(s grpc.ServiceRegistrar) {
	s.RegisterService(grpcServiceOf(func(_ any, stream grpc.ServerStream) error {
		md, _ := metadata.FromIncomingContext(stream.Context())
		if h, err := readMetadata(md); err == nil {
			report(h.node.Peer)
		}
		return status.Error(codes.Unavailable, "the node has not joined a cluster yet")
	}), report)
}
