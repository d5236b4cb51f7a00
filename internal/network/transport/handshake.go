package transport

import (
	"encoding/binary"
	"hash/crc32"
	"io"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Preface is the first data on a connection from another node. Other protocols on the same
// port, such as gRPC, begin differently.
const Preface = "ALMP"

// protocolVersion is the version of everything after the preface. It only rises.
const protocolVersion = 7

// handshake is the first message in each direction. Its head has the same form in every version
// and contains the version and the cluster.
type handshake struct {
	version   byte
	cluster   base.ClusterID
	class     Class
	node      base.NodeDescriptor // of the sender
	rejection fault.Kind          // in an answer: why the dialer is refused; 0 if it is not
	reason    string              // the reason as a sentence
}

const (
	handshakeHead = 1 + 16 + 1 + 2 // version, cluster, class, length of the body
	maxHandshake  = 2 << 10        // bytes of a body
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// append appends the head, the body and a checksum of both. The body is the node descriptor,
// the refusal and its sentence.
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

// readHandshake reads a handshake. If it has another version, readHandshake reads only its
// head. The error has kind Corrupt, or it comes from the reader.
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
		return h, fault.New(fault.Corrupt, "a peer's handshake has %d bytes", size)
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

// check returns an error if the sender of h may not talk to a node of our cluster.
func (h *handshake) check(ours base.ClusterID) error {
	switch {
	case h.cluster != ours:
		return fault.New(fault.WrongCluster, "node %d belongs to cluster %s, this node to %s",
			h.node.Node, h.cluster, ours).
			WithRemedy("check the addresses, or start the node with an empty data directory to join this cluster")
	case h.version != protocolVersion:
		return fault.New(fault.Invalid, "node %d speaks peer protocol %d, this node %d",
			h.node.Node, h.version, protocolVersion).
			WithRemedy("run the same release on all nodes")
	case h.node.Node == 0 || h.class >= classes:
		return fault.New(fault.Corrupt, "a peer's handshake names node %d and class %d", h.node.Node, h.class)
	}
	return nil
}
