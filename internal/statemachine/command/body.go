package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// parts are the parts of an envelope that come from the body.
type parts struct {
	reads, writes []base.Span
	body          []byte
	tail          []byte // the end of the body, if that is long: it is copied once
	err           error
}

// size is the most bytes that the parts take in an envelope.
func (p *parts) size() int {
	n := len(p.body) + len(p.tail)
	for _, list := range [][]base.Span{p.reads, p.writes} {
		for _, s := range list {
			n += 2*binary.MaxVarintLen32 + len(s.Start) + len(s.End)
		}
	}
	return n
}

// partition lists a partition among the writes; the body does not repeat it.
func (p *parts) partition(id base.PartitionID) {
	p.writes = append(p.writes, base.PointSpan(keys.Partition(id)))
}

// bodyDecoder reads the body of a command. The parts of the body use up the lists of the
// envelope, in order.
type bodyDecoder struct {
	codec.Reader
	reads, writes []base.Span
}

// finish returns why the body does not parse; nil if it was read whole and has used up the
// lists.
func (d *bodyDecoder) finish() error {
	if len(d.reads) != 0 || len(d.writes) != 0 {
		d.Fail("it lists spans that its body does not use")
	}
	return d.End("a command")
}

// next takes the first span of a list.
func (d *bodyDecoder) next(list *[]base.Span) base.Span {
	if len(*list) == 0 {
		d.Fail("its body uses spans that it does not list")
		return base.Span{}
	}
	s := (*list)[0]
	*list = (*list)[1:]
	return s
}

// partition reads the next of the writes as a partition.
func (d *bodyDecoder) partition() base.PartitionID {
	s := d.next(&d.writes)
	if d.Failed() {
		return base.PartitionID{}
	}
	id, err := keys.DecodePartition(s.Start)
	if err != nil || !s.IsPoint() {
		d.Fail("it names what is no partition")
	}
	return id
}
