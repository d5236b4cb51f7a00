package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// parts holds the sections of an encoded command that follow the header: the read list, the write
// list and the body.
type parts struct {
	reads, writes []base.Span
	body          []byte
	tail          []byte // a long suffix of the body, kept separate so that it is copied only once
	err           error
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

// partition adds the key of a topic partition to the command's write list. The partition ID is
// stored only there, not in the body.
func (p *parts) partition(id base.PartitionID) {
	p.writes = append(p.writes, base.PointSpan(keys.Partition(id)))
}

// bodyDecoder decodes the body of a command. The command's keys and spans are not stored in the
// body, but in the read and write lists that precede it. The decoder consumes those lists in order.
type bodyDecoder struct {
	codec.Reader
	reads, writes []base.Span
}

// finish returns an error unless the whole body was decoded and both span lists were consumed.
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

// partition consumes the next span of the write list and returns it as a partition ID. The span
// must be the key of a topic partition.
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
