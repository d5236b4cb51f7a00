package transport

import (
	"errors"
	"io"
	"net"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Carrier is the network protocol that carries messages between two nodes. All carriers use the
// same handshakes and frames.
type Carrier string

// These are the supported carriers.
const (
	TCP  Carrier = "tcp"
	GRPC Carrier = "grpc" // frames are sent as the messages of a client stream
	HTTP Carrier = "http" // frames are sent as the chunked body of an HTTP/1.1 POST
)

// Check returns an Invalid error if there is no such carrier.
func (c Carrier) Check() error {
	if handshakers[c] == nil {
		return fault.New(fault.Invalid, "unknown peer transport %q", string(c)).WithRemedy("use tcp, grpc or http")
	}
	return nil
}

// handshaker performs the dialing side of a carrier's handshake. The caller passes a new connection
// to addr, with its deadline already set. The function sends this node's handshake, and returns the
// peer's handshake and a stream for writing frames.
//
// A Read on the stream blocks until the stream ends. Closing the stream also closes the connection.
type handshaker func(
	conn net.Conn, addr string, ours handshake,
) (stream io.ReadWriteCloser, theirs handshake, err error)

var handshakers = map[Carrier]handshaker{TCP: handshakeTCP, GRPC: handshakeGRPC, HTTP: handshakeHTTP}

func handshakeTCP(conn net.Conn, _ string, ours handshake) (io.ReadWriteCloser, handshake, error) {
	if _, err := conn.Write(ours.append([]byte(Preface))); err != nil {
		return nil, handshake{}, err
	}
	theirs, err := readHandshake(conn)
	if err == nil && theirs.version == 0 { // the first byte of an HTTP/2 frame
		err = fault.New(fault.Unavailable,
			"the peer has reached its limit of peer connections, or the address is not a peer port").
			WithRemedy("check the peer's log and its limit of open files, and the address")
	}
	return conn, theirs, err
}

// acceptTCP reads the handshake of a peer that uses the TCP carrier, and responds to it.
func (t *Links) acceptTCP(conn net.Conn, in *inbound) (handshake, io.Reader, error) {
	h, err := readHandshake(conn)
	if fault.KindOf(err) == fault.Corrupt {
		return h, nil, err
	}
	if err != nil {
		return h, nil, noHandshakeError(err)
	}
	response, rejection := t.admit(&h, in)
	_, err = conn.Write(response.append(nil))
	return h, conn, errors.Join(rejection, err)
}
