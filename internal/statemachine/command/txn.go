package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Flags of a put. They are stored on disk and must never be renumbered.
const (
	putIgnoreValue = 1 << iota
	putIgnoreLease
	putPrevKV
	putLease
	putLeaseUser
)

func putFlags(op *mvcc.Op) byte {
	return codec.Flag(putIgnoreValue, op.IgnoreValue) | codec.Flag(putIgnoreLease, op.IgnoreLease) |
		codec.Flag(putPrevKV, op.PrevKV) | codec.Flag(putLease, op.Lease != 0) |
		codec.Flag(putLeaseUser, op.LeaseUser != "")
}

func encodeTxn(t *mvcc.Txn) (p parts) {
	p.txn(t, 1)
	return p
}

func decodeTxn(d bodyDecoder) (*mvcc.Txn, error) {
	t := d.txn(1)
	return t, d.finish()
}

func applyTxn(a application, t *mvcc.Txn) (res Result, err error) {
	c := a.commit()
	if t.UsesLeases() {
		c.Leases = a.leases()
	}
	res.Txn, res.Timestamp, err = mvcc.Apply(a.view, t, c)
	if res.Timestamp != a.Timestamp && fault.KindOf(err) == fault.Compacted {
		return Result{
			Rejection: fault.Wrap(fault.UnknownOutcome, err,
				"an earlier attempt committed at revision %d, but its result is no longer available",
				uint64(res.Timestamp)),
		}, nil
	}
	return res, err
}

// txn encodes a transaction in this order: its comparisons, its "then" operations, and its "else"
// operations.
func (p *parts) txn(t *mvcc.Txn, depth int) {
	if depth > mvcc.MaxDepth {
		p.err = fault.New(fault.Invalid, "transactions must not be nested more than %d deep", mvcc.MaxDepth)
		return
	}
	p.body = binary.AppendUvarint(p.body, uint64(len(t.Compares)))
	for i := range t.Compares {
		c := &t.Compares[i]
		p.reads = append(p.reads, c.Span)
		p.body = append(p.body, byte(c.Target), byte(c.Relation))
		if c.Target == mvcc.TargetValue {
			p.body = codec.AppendBytes(p.body, c.Value)
		} else {
			p.body = binary.AppendVarint(p.body, c.Number)
		}
	}
	for _, ops := range [][]mvcc.Op{t.Then, t.Else} {
		p.body = binary.AppendUvarint(p.body, uint64(len(ops)))
		for i := range ops {
			p.op(&ops[i], depth)
		}
	}
}

func (p *parts) op(op *mvcc.Op, depth int) {
	p.body = append(p.body, byte(op.Kind))
	switch op.Kind {
	case mvcc.OpRange:
		p.reads = append(p.reads, op.Span)
		p.body = mvcc.AppendRangeOptions(p.body, &op.Range)
	case mvcc.OpPut:
		if !op.Span.IsPoint() {
			p.err = fault.New(fault.Invalid, "a put must specify a single key, not a span")
			return
		}
		p.writes = append(p.writes, op.Span)
		p.body = append(p.body, putFlags(op))
		if op.Lease != 0 {
			p.body = binary.AppendVarint(p.body, op.Lease)
		}
		if op.LeaseUser != "" {
			p.body = codec.AppendBytes(p.body, op.LeaseUser)
		}
		p.body = codec.AppendBytes(p.body, op.Value)
	case mvcc.OpDelete:
		p.writes = append(p.writes, op.Span)
		p.body = codec.AppendBool(p.body, op.PrevKV)
	case mvcc.OpTxn:
		if op.Txn == nil {
			p.err = fault.New(fault.Invalid, "an operation of kind transaction must contain a nested transaction")
			return
		}
		p.txn(op.Txn, depth+1)
	default:
		p.err = fault.New(fault.Invalid, "an operation has the unknown kind %d", op.Kind)
	}
}

func (d *bodyDecoder) txn(depth int) *mvcc.Txn {
	if depth > mvcc.MaxDepth {
		d.Fail("transactions are nested more than %d deep", mvcc.MaxDepth)
		return nil
	}
	t := &mvcc.Txn{Compares: codec.Make[mvcc.Compare](&d.Reader, 3)}
	for i := range t.Compares {
		c := &t.Compares[i]
		c.Span = d.next(&d.reads)
		c.Target, c.Relation = mvcc.Target(d.Byte()), mvcc.Relation(d.Byte())
		if c.Target == mvcc.TargetValue {
			c.Value = d.Bytes()
		} else {
			c.Number = d.Varint()
		}
	}
	t.Then = d.ops(depth)
	t.Else = d.ops(depth)
	return t
}

func (d *bodyDecoder) ops(depth int) []mvcc.Op {
	n := d.Count(2)
	if n == 0 {
		return nil
	}
	// A decoded operation is far larger than its encoding, so do not trust n for the allocation.
	// Let the list grow while decoding.
	ops := make([]mvcc.Op, 0, min(n, 64))
	for range n {
		if d.Failed() {
			return nil
		}
		ops = append(ops, d.op(depth))
	}
	return ops
}

func (d *bodyDecoder) op(depth int) mvcc.Op {
	op := mvcc.Op{Kind: mvcc.OpKind(d.Byte())}
	switch op.Kind {
	case mvcc.OpRange:
		op.Span = d.next(&d.reads)
		mvcc.ReadRangeOptions(&d.Reader, &op.Range)
	case mvcc.OpPut:
		op.Span = d.next(&d.writes)
		flags := d.Byte()
		op.IgnoreValue = flags&putIgnoreValue != 0
		op.IgnoreLease = flags&putIgnoreLease != 0
		op.PrevKV = flags&putPrevKV != 0
		if flags&putLease != 0 {
			op.Lease = d.Varint()
		}
		if flags&putLeaseUser != 0 {
			op.LeaseUser = d.Text()
		}
		if putFlags(&op) != flags || !d.Failed() && !op.Span.IsPoint() {
			d.Fail("a put has invalid flags (%#x), or specifies a span instead of a key", flags)
		}
		op.Value = d.Bytes()
	case mvcc.OpDelete:
		op.Span = d.next(&d.writes)
		op.PrevKV = d.Bool()
	case mvcc.OpTxn:
		op.Txn = d.txn(depth + 1)
	default:
		d.Fail("an operation has the unknown kind %d", op.Kind)
	}
	return op
}
