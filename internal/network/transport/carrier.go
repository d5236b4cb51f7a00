package transport

import (
	"errors"
	"io"
	"net"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// Carrier is the protocol that carries the messages of a link. All carriers use the same
// handshakes and frames.
type Carrier string

// These are the carriers.
const (
	TCP  Carrier = "tcp"
	GRPC Carrier = "grpc" // the messages of a client stream
	HTTP Carrier = "http" // the chunked body of a POST, with HTTP/1.1
)

// Check returns an Invalid error if there is no such carrier.
func (c Carrier) Check() error {
	if handshakers[c] == nil {
		return fault.New(fault.Invalid, "there is no peer transport %q", string(c)).WithRemedy("use tcp, grpc or http")
	}
	return nil
}

// handshaker sends our handshake on a new connection, whose deadline is set, to a peer at addr. It
// returns the peer's answer and a stream that carries the bytes of frames. Reading from the
// stream returns when it ends. Closing it closes the connection too.
type handshaker func(conn net.Conn, addr string, ours handshake) (stream io.ReadWriteCloser, theirs handshake, err error)

var handshakers = map[Carrier]handshaker{TCP: handshakeTCP, GRPC: handshakeGRPC, HTTP: handshakeHTTP}

func handshakeTCP(conn net.Conn, _ string, ours handshake) (io.ReadWriteCloser, handshake, error) {
	if _, err := conn.Write(ours.append([]byte(Preface))); err != nil {
		return nil, handshake{}, err
	}
	theirs, err := readHandshake(conn)
	return conn, theirs, err
}

// acceptTCP reads and answers the handshake of a peer that uses TCP.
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
