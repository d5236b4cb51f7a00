package wire

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

func appendChainOrder(b []byte, x *allocator.ChainOrder) []byte {
	b = codec.AppendBool(codec.AppendBool(append(codec.AppendNumbers(b, uint64(x.Range)), byte(x.Do), x.At),
		x.AcceptDataLoss),
		x.DryRun)
	return codec.AppendList(b, x.Nodes, func(b []byte, n *base.NodeID) []byte {
		return codec.AppendNumbers(b, uint64(*n))
	})
}

func readChainOrder(d *codec.Reader) *allocator.ChainOrder {
	x := &allocator.ChainOrder{
		Range:          base.RangeID(d.Uvarint()),
		Do:             allocator.ChainVerb(d.Byte()),
		At:             d.Byte(),
		AcceptDataLoss: d.Bool(),
		DryRun:         d.Bool(),
	}
	x.Nodes = codec.List(d, 1, func(d *codec.Reader, n *base.NodeID) { *n = base.NodeID(d.Uvarint()) })
	if x.Do == 0 || x.Do > allocator.ShortenChain || x.Do != allocator.ReorderChain && len(x.Nodes) != 1 {
		d.Fail("chain operation %d is unknown, or does not take %d nodes", x.Do, len(x.Nodes))
	}
	return x
}

func appendChain(b []byte, c *allocator.ChainState) []byte {
	b = codec.AppendNumbers(b, uint64(c.Range), uint64(c.Keyspace), uint64(c.Topic), c.Epoch, c.Term, uint64(c.Wanted))
	b = codec.AppendBytes(codec.AppendBytes(b, c.State), c.Waits)
	return codec.AppendList(b, c.Members, func(b []byte, m *allocator.MemberState) []byte {
		b = codec.AppendNumbers(append(b, byte(m.Role), m.Writes), uint64(m.Node), uint64(m.Replica), uint64(m.Lease))
		return appendReplica(codec.AppendBytes(b, m.Reason), &m.Report)
	})
}

func readChain(d *codec.Reader, c *allocator.ChainState) {
	c.Range, c.Keyspace, c.Topic = base.RangeID(d.Uvarint()), base.KeyspaceID(d.Uvarint()), base.TopicID(d.Uvarint())
	c.Epoch, c.Term, c.Wanted = d.Uvarint(), d.Uvarint(), int(d.Uvarint())
	c.State, c.Waits = d.Text(), d.Text()
	c.Members = codec.List(d, 19, func(d *codec.Reader, m *allocator.MemberState) {
		m.Role, m.Writes, m.Node, m.Replica, m.Lease = base.Role(d.Byte()), d.Byte(), base.NodeID(d.Uvarint()),
			base.ReplicaID(d.Uvarint()), time.Duration(d.Uvarint())
		m.Reason = d.Text()
		decodeReplica(d, &m.Report)
	})
}
