package ports

import (
	"bytes"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"strings"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/almanacdb/almanac/internal/network/tlsconn"
)

// These are the ALPN names of the versions of HTTP.
const (
	alpnHTTP1 = "http/1.1"
	alpnHTTP2 = "h2"
)

// httpListener is the net.Listener for the connections on the client port that do not use gRPC.
type httpListener struct {
	addr    net.Addr
	ready   chan net.Conn
	closing sync.Once
	done    chan struct{}
}

// Addr implements net.Listener.
func (l *httpListener) Addr() net.Addr { return l.addr }

// Accept implements net.Listener.
func (l *httpListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.ready:
		return c, nil
	case <-l.done:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (l *httpListener) Close() error {
	l.closing.Do(func() { close(l.done) })
	return nil
}

// usesPlainHTTP reads the first bytes of a connection, and reports whether the client uses HTTP
// without gRPC.
func (c *conn) usesPlainHTTP() (bool, error) {
	// curl and some gRPC clients both offer the two versions, so only their requests differ.
	if t, ok := c.Conn.(*tlsconn.Conn); ok && slices.Contains(t.Offered, alpnHTTP1) &&
		slices.Contains(t.Offered, alpnHTTP2) {
		return c.firstRequestIsPlain()
	}
	// HTTP/1 starts with a method, and HTTP/2 with the reserved method PRI.
	c.prefetched = make([]byte, len("PRI"))
	_, err := io.ReadFull(c.Conn, c.prefetched)
	isMethod := !slices.ContainsFunc(c.prefetched, func(b byte) bool { return b < 'A' || b > 'Z' })
	return isMethod && !strings.HasPrefix(http2.ClientPreface, string(c.prefetched)), err
}

// maxPrefetchBytes exceeds the headers and the initial flow control window of HTTP/2, which is all
// that a client sends before it acknowledges the server's settings.
const maxPrefetchBytes = 192 << 10

// firstRequestIsPlain reads an HTTP/2 connection up to its first request, and reports whether that
// has a content type other than gRPC's.
//
// gRPC clients wait for the server's settings before they send a request, so the port sends empty
// ones. It removes the client's acknowledgement, which the server would not expect.
func (c *conn) firstRequestIsPlain() (plain bool, err error) {
	var read bytes.Buffer
	defer func() { c.prefetched = read.Bytes() }()
	in := io.TeeReader(io.LimitReader(c.Conn, maxPrefetchBytes), &read)
	if _, err := io.CopyN(io.Discard, in, int64(len(http2.ClientPreface))); err != nil {
		return false, err
	}
	framer := http2.NewFramer(c.Conn, in)
	framer.SetMaxReadFrameSize(16 << 10) // the protocol's initial limit
	framer.MaxHeaderListSize, framer.ReadMetaHeaders = 64<<10, hpack.NewDecoder(4096, nil)
	if err := framer.WriteSettings(); err != nil {
		return false, err
	}
	for acknowledged, requested := false, false; !acknowledged || !requested; {
		start := read.Len()
		frame, err := framer.ReadFrame()
		if err != nil {
			if acknowledged && errors.Is(err, os.ErrDeadlineExceeded) {
				return false, nil // only gRPC clients keep a connection before they need it
			}
			return false, err
		}
		switch f := frame.(type) {
		case *http2.SettingsFrame:
			if f.IsAck() {
				read.Truncate(start)
				acknowledged = true
			}
		case *http2.MetaHeadersFrame:
			if !requested {
				plain, requested = !slices.ContainsFunc(f.Fields, isGRPCContentType), true
			}
		}
	}
	return plain, nil
}

func isGRPCContentType(f hpack.HeaderField) bool {
	return f.Name == "content-type" && strings.HasPrefix(f.Value, "application/grpc")
}
