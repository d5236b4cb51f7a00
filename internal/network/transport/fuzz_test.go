package transport

import (
	"bufio"
	"bytes"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Any host that can reach the peer port can send a handshake. The test corrects the checksum, so
// that the fuzzer reaches the parser.
func FuzzReadHandshake(f *testing.F) {
	good := handshake{
		version: protocolVersion, cluster: base.ClusterID{1, 2, 3}, class: ClassBulk,
		node: base.NodeDescriptor{Node: 1 << 60},
	}
	f.Add(good.append(nil))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, b []byte) {
		if n := len(b) - 4; n >= handshakeHead {
			binary.BigEndian.PutUint32(b[n:], crc32.Checksum(b[:n], castagnoli))
		}
		_ = new(handshake).decodeBody(b)
		h, err := readHandshake(bytes.NewReader(b))
		if err != nil {
			return
		}
		if again, err := readHandshake(bytes.NewReader(h.append(nil))); err != nil || again != h {
			t.Errorf("%+v is encoded as %+v: %v", h, again, err)
		}
		if err := h.check(base.ClusterID{1}); err == nil &&
			(h.node.Node == 0 || h.class >= Classes || h.version != protocolVersion) {
			t.Errorf("%+v is admitted", h)
		}
	})
}

// The transport divides the bytes of a connection into frames by their announced lengths,
// whatever they contain.
func FuzzReadFrame(f *testing.F) {
	f.Add(appendFrame(nil, nil))
	f.Add(appendFrame(appendFrame(nil, nil), []wire.Message{call(1, "body")}))
	f.Fuzz(func(t *testing.T, b []byte) {
		r := bufio.NewReader(bytes.NewReader(b))
		for {
			frame, err := readFrame(r)
			if err != nil {
				return
			}
			if len(b) < frameHead+len(frame) || !bytes.Equal(b[frameHead:frameHead+len(frame)], frame) {
				t.Fatalf("%x begins with the frame %x", b, frame)
			}
			b = b[frameHead+len(frame):]
		}
	})
}

// said is a connection on which a peer has sent some data. It ignores what this node sends.
type said struct {
	net.Conn
	io.Reader
}

// Read implements net.Conn.
func (s said) Read(b []byte) (int, error) { return s.Reader.Read(b) }

// Write implements net.Conn.
func (said) Write(b []byte) (int, error) { return len(b), nil }

// Any host that can reach the peer port can send an HTTP request. Frames are accepted only after a
// valid handshake.
func FuzzRequest(f *testing.F) {
	good := handshake{
		version: protocolVersion, cluster: base.ClusterID{1}, class: ClassBulk, node: base.NodeDescriptor{Node: 2},
	}
	head := fmt.Sprintf(" %sbulk HTTP/1.1\r\nHost: x\r\n%s: %s\r\n",
		httpPath, httpPeer, base64.StdEncoding.EncodeToString(good.append(nil)))
	f.Add([]byte(head + "Transfer-Encoding: chunked\r\n\r\n4\r\nbody\r\n0\r\n\r\n"))
	f.Add([]byte(head + "Content-Length: 4\r\n\r\nbody"))
	f.Add([]byte(" / HTTP/1.1\r\n\r\n"))
	g, err := NewLinks(Options{
		Self: base.NodeDescriptor{Node: 1}, Cluster: good.cluster, Handler: &callLog{},
		Resolve: func(base.NodeID) (string, bool) { return "", false },
	})
	if err != nil {
		f.Fatal(err)
	}
	var in inbound
	f.Fuzz(func(t *testing.T, b []byte) {
		h, frames, err := g.acceptHTTP(said{Reader: bytes.NewReader(b)}, &in)
		if err != nil {
			return
		}
		if h.check(good.cluster) != nil {
			t.Errorf("%+v is admitted", h)
		}
		if n, _ := io.Copy(io.Discard, frames); n > int64(len(b)) {
			t.Errorf("%d bytes contain %d bytes of frames", len(b), n)
		}
	})
}
