package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// parts holds everything in an encoded command except the header: the spans that the command reads,
// the spans that it writes, and its body.
type parts struct {
	reads, writes []base.Span
	body          []byte
	tail          []byte // large final piece of the body; not appended to the field body, to avoid an extra copy
	enveloped     bool   // the field body starts with the header's bytes and the spans; see reserveEnvelope
	err           error
}

// reserveEnvelope lets a large body be encoded directly into its envelope, which saves a copy. Call
// it after adding all spans and before adding to the body, with an upper bound on the body's size.
func (p *parts) reserveEnvelope(bodyBytes int) { p.body, p.enveloped = p.newEnvelope(bodyBytes), true }

// newEnvelope returns an empty header followed by the spans, with the capacity for the body and the
// tail, plus some spare bytes.
func (p *parts) newEnvelope(spare int) []byte {
	env := make([]byte, headerSize, headerSize+16+p.size()+spare)
	for _, list := range [...][]base.Span{p.reads, p.writes} {
		env = binary.AppendUvarint(env, uint64(len(list)))
		for _, s := range list {
			env = codec.AppendSpan(env, s)
		}
	}
	return env
}

// size returns an upper bound on the encoded size of the parts, in bytes.
func (p *parts) size() int {
	n := len(p.body) + len(p.tail)
	for _, list := range [][]base.Span{p.reads, p.writes} {
		for _, s := range list {
			n += 2*binary.MaxVarintLen32 + len(s.Start) + len(s.End)
		}
	}
	return n
}

// partition encodes a partition ID by adding the partition's key to the spans that the command
// writes. The body does not repeat the ID.
func (p *parts) partition(id base.PartitionID) {
	p.writes = append(p.writes, base.PointSpan(keys.Partition(id)))
}

// bodyDecoder decodes the body of a command. The body does not contain the command's keys and
// spans. Those are stored before the body, in a list of read spans and a list of write spans. The
// decoder consumes both lists in order.
type bodyDecoder struct {
	codec.Reader
	reads, writes []base.Span
}

// finish returns an error if any input is left over, either in the body or in the lists of read and
// write spans.
func (d *bodyDecoder) finish() error {
	if len(d.reads) != 0 || len(d.writes) != 0 {
		d.Fail("the command's envelope lists more key spans than its body uses")
	}
	return d.End("a command")
}

// next removes and returns the first span of a list.
func (d *bodyDecoder) next(list *[]base.Span) base.Span {
	if len(*list) == 0 {
		d.Fail("the command's body uses more key spans than its envelope lists")
		return base.Span{}
	}
	s := (*list)[0]
	*list = (*list)[1:]
	return s
}

// partition decodes a partition ID from the next span in the command's write list. That span must
// be the key of a topic partition.
func (d *bodyDecoder) partition() base.PartitionID {
	s := d.next(&d.writes)
	if d.Failed() {
		return base.PartitionID{}
	}
	id, err := keys.DecodePartition(s.Start)
	if err != nil || !s.IsPoint() {
		d.Fail("a span in the command's write list is not the key of a topic partition")
	}
	return id
}
