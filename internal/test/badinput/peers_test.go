//go:build e2e

package badinput

import (
	"bytes"
	"encoding/base64"
	bigendian "encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net"
	"os"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// greeting returns the first bytes on a connection between nodes.
func greeting(version byte, cluster []byte) []byte {
	node := codec.AppendNode(nil, &base.NodeDescriptor{Node: 2})
	b := append([]byte{version}, cluster...)
	b = append(b, 0) // class
	b = bigendian.BigEndian.AppendUint16(b, uint16(len(node)+2))
	b = append(append(b, node...), 0, 0) // refusal: none, and no sentence
	b = bigendian.BigEndian.AppendUint32(b, crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))
	return append([]byte(transport.Preface), b...)
}

// post returns a peer's request over HTTP that begins with greeting's bytes as its handshake.
func post(path string, greeting []byte) []byte {
	handshake := base64.StdEncoding.EncodeToString(greeting[len(transport.Preface):])
	return fmt.Appendf(nil, "POST %s HTTP/1.1\r\nHost: x\r\nAlmanac-Peer: %s\r\nTransfer-Encoding: chunked\r\n\r\n",
		path, handshake)
}

// Some connections begin like those of a peer and then send garbage. The node closes them and
// logs their address, and nothing else is disturbed. If a peer stops in the middle of a frame,
// the node keeps only what has arrived, and a new connection of the peer replaces the old one.
func TestMisbehavingPeerConnections(t *testing.T) {
	tier.Long(t)
	tier.NeedProcesses(t)
	t.Parallel()
	n, s := frugal(t)
	st, err := connect(t, client.Options{}, n.Address).Cluster.Status(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	cluster, err := hex.DecodeString(st.ClusterId)
	if err != nil {
		t.Fatal(err)
	}
	const version = 7 // protocol version
	good := greeting(version, cluster)
	say := func(b []byte) net.Conn {
		t.Helper()
		c, err := net.Dial("tcp", n.Peer)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close() })
		_ = c.SetDeadline(time.Now().Add(3 * time.Minute))
		if _, err := c.Write(b); errors.Is(err, os.ErrDeadlineExceeded) { // other errors: the node has heard enough
			t.Fatal(err)
		}
		return c
	}
	closed := func(what string, c net.Conn) {
		t.Helper()
		if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("%s: the connection stays", what)
		}
	}
	const replication = "/almanac.peer.v1/messages/replication"
	check := meanwhile(t, n)
	for _, c := range []struct {
		what, says string
		b          []byte
	}{
		{"garbage after the preface", "failed its checksum",
			append([]byte(transport.Preface), append([]byte{version}, make([]byte, 30)...)...)},
		{"another cluster", "belongs to cluster", greeting(version, make([]byte, 16))},
		{"an older version", fmt.Sprint("uses peer protocol version ", version-1), greeting(version-1, cluster)},
		{"a newer version", fmt.Sprint("uses peer protocol version ", version+1), greeting(version+1, cluster)},
		{"half a handshake", "sent no handshake within", good[:20]},
		{"a frame of 4 GiB", "announced a frame of 4294967295 bytes",
			append(good[:len(good):len(good)], 0xff, 0xff, 0xff, 0xff)},
		{"a damaged frame", "closed a peer's connection after an error",
			append(good[:len(good):len(good)], 0, 0, 0, 8, 1, 2, 3, 4, 5, 6, 7, 8)},
		{"a request that is none", "cannot parse an HTTP request", []byte("POST it\r\n\r\n")},
		{"a request without an end", "cannot parse an HTTP request",
			append([]byte("POST / HTTP/1.1\r\nCookie: "), bytes.Repeat([]byte("x"), 20<<10)...)},
		{"a client's request", "no valid header Almanac-Peer", []byte("POST /v1/kv HTTP/1.1\r\nHost: x\r\n\r\n")},
		{"a request for another class", `unexpected path \"/almanac.peer.v1/messages/bulk\"`,
			post("/almanac.peer.v1/messages/bulk", good)},
		{"a request of a newer version", fmt.Sprint("uses peer protocol version ", version+1),
			post(replication, greeting(version+1, cluster))},
		{"a damaged frame over HTTP", "closed a peer's connection after an error",
			append(post(replication, good), "c\r\n\x00\x00\x00\x0812345678\r\n"...)},
	} {
		conn := say(c.b)
		closed(c.what, conn)
		awaitLog(t, n, c.says)
		awaitLog(t, n, "address="+conn.LocalAddr().String())
	}
	closed("silence", say(nil))
	stalled := make([]net.Conn, 0, 20)
	for range cap(stalled) { // each connection replaces the one before
		c := say(good)
		if _, err := io.ReadFull(c, make([]byte, 1)); err != nil { // peers, too, wait for the answer
			t.Fatal(err)
		}
		if _, err := c.Write(append([]byte{0x01, 0xff, 0xff, 0xff}, make([]byte, 4<<20)...)); err != nil {
			t.Fatal(err)
		}
		stalled = append(stalled, c)
	}
	for _, c := range stalled[:len(stalled)-1] {
		closed("a stalled frame, once the peer is back", c)
	}
	check()
	unharmed(t, n, s)
}
