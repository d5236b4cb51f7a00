package transport

import (
	"encoding/binary"
	"hash/crc32"
	"io"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Preface is what a node sends first on a connection of the TCP transport. It lets the receiver
// tell this protocol from others on the same port, such as gRPC.
const Preface = "ALMP"

// protocolVersion is the version of the wire protocol, which governs all bytes after the preface.
// It must never decrease.
const protocolVersion = 7

// handshake is the first message that each side sends on a connection. Its header contains the
// protocol version and the cluster ID, and has the same layout in every version.
type handshake struct {
	version   byte
	cluster   base.ClusterID
	class     Class
	node      base.NodeDescriptor // describes the sender
	rejection fault.Kind          // in a response, the kind of error that rejects the dialing node; 0 if accepted
	reason    string              // in a response, why the dialing node is rejected
}

const (
	handshakeHead = 1 + 16 + 1 + 2 // version, cluster, class, length of the body
	maxHandshake  = 2 << 10        // maximum size of the body, in bytes
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// append encodes the handshake and appends it to b. It writes a header, a body, and a checksum of
// both. The body holds the fields node, rejection and reason. A reason that is too long is
// truncated.
func (h *handshake) append(b []byte) []byte {
	start := len(b)
	body := append(codec.AppendNode(nil, &h.node), byte(h.rejection))
	body = codec.AppendBytes(body, h.reason[:min(len(h.reason), maxHandshake-binary.MaxVarintLen16-len(body))])
	b = append(b, h.version)
	b = append(b, h.cluster[:]...)
	b = append(b, byte(h.class))
	b = binary.BigEndian.AppendUint16(b, uint16(len(body)))
	b = append(b, body...)
	return binary.BigEndian.AppendUint32(b, crc32.Checksum(b[start:], castagnoli))
}

// readHandshake reads a handshake. If the sender's protocol version differs from this node's, it
// reads only the header. It returns errors from r unchanged, and all other errors have kind
// Corrupt.
func readHandshake(r io.Reader) (handshake, error) {
	var head [handshakeHead]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return handshake{}, err
	}
	h := handshake{version: head[0], class: Class(head[17])}
	copy(h.cluster[:], head[1:])
	if h.version != protocolVersion {
		return h, nil
	}
	size := int(binary.BigEndian.Uint16(head[18:]))
	if size > maxHandshake {
		return h, fault.New(fault.Corrupt, "a peer's handshake is too large (%d bytes)", size)
	}
	rest := make([]byte, size+4)
	if _, err := io.ReadFull(r, rest); err != nil {
		return h, err
	}
	body, sum := rest[:size], rest[size:]
	if crc32.Update(crc32.Checksum(head[:], castagnoli), castagnoli, body) != binary.BigEndian.Uint32(sum) {
		return h, fault.New(fault.Corrupt, "a peer's handshake failed its checksum")
	}
	return h, h.decodeBody(body)
}

func (h *handshake) decodeBody(body []byte) error {
	r := codec.NewReader(body)
	r.Node(&h.node)
	h.rejection, h.reason = fault.Kind(r.Byte()), r.Text()
	return r.End("a peer's handshake")
}

// check returns an error if this node must reject the peer that sent h. The argument `ours` is this
// node's cluster ID.
func (h *handshake) check(ours base.ClusterID) error {
	switch {
	case h.cluster != ours:
		return fault.New(fault.WrongCluster, "node %d belongs to cluster %s, but this node belongs to cluster %s",
			h.node.Node, h.cluster, ours).
			WithRemedy("check the addresses; to join this cluster, start the node with another, empty data " +
				"directory, and keep the old one")
	case h.version != protocolVersion:
		return fault.New(fault.Invalid, "node %d uses peer protocol version %d, but this node uses version %d",
			h.node.Node, h.version, protocolVersion).
			WithRemedy("run the same release on all nodes")
	case h.node.Node == 0 || h.class >= Classes:
		return fault.New(fault.Corrupt, "a peer's handshake has an invalid node ID (%d) or message class (%d)",
			h.node.Node, h.class)
	}
	return nil
}
