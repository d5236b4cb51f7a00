package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const resultFormat = 1

// EncodeResult appends the encoding of r to b. The leader sends this encoding to the node that
// forwarded the command. The Cause of a rejection is not encoded.
func EncodeResult(b []byte, r *Result) []byte {
	b = append(b, resultFormat)
	b = codec.AppendFault(b, r.Rejection)
	b = codec.AppendNumbers(b, uint64(r.Timestamp), uint64(r.Clock))
	b = codec.AppendBool(b, r.Txn != nil)
	if r.Txn != nil {
		b = appendTxnResult(b, r.Txn)
	}
	b = codec.AppendList(b, r.Published, timeline.AppendPublished)
	b = binary.AppendUvarint(b, uint64(len(r.Outcomes)))
	for _, a := range r.Outcomes {
		b = append(b, byte(a))
	}
	b = appendSplit(timeline.AppendChanges(b, r.Changes), r.Split)
	if len(r.Leases) > 0 {
		return appendLeaseResults(b, r.Leases)
	}
	return appendResponses(b, r.Responses)
}

// DecodeResult decodes a result that EncodeResult appended. The result aliases b. Errors are of
// kind Corrupt, or Unimplemented for an unknown format version.
func DecodeResult(b []byte) (*Result, error) {
	d := codec.NewReader(b)
	d.Format(resultFormat, "a result")
	r := &Result{Rejection: d.Fault()}
	r.Timestamp, r.Clock = base.Timestamp(d.Uvarint()), base.Timestamp(d.Uvarint())
	if d.Bool() {
		r.Txn = readTxnResult(&d, 1)
	}
	r.Published = codec.List(&d, 4, timeline.ReadPublished)
	r.Outcomes = codec.Make[timeline.Outcome](&d, 1)
	for i := range r.Outcomes {
		r.Outcomes[i] = timeline.Outcome(d.Byte())
	}
	r.Changes = timeline.ReadChanges(&d)
	r.Split = readSplit(&d)
	if d.Len() > 0 {
		if r.Responses = readResponses(&d); len(r.Responses) == 0 {
			r.Leases = readLeaseResults(&d)
		}
	}
	if err := d.End("a result"); err != nil {
		return nil, err
	}
	return r, nil
}

func appendTxnResult(b []byte, r *mvcc.TxnResult) []byte {
	b = codec.AppendBool(b, r.Succeeded)
	b = binary.AppendUvarint(b, uint64(len(r.Ops)))
	for i := range r.Ops {
		op := &r.Ops[i]
		b = append(b, byte(op.Kind))
		switch op.Kind {
		case mvcc.OpRange:
			b = mvcc.AppendRangeResult(b, &op.Range)
		case mvcc.OpPut:
			b = mvcc.AppendKeyValues(b, op.Prev)
		case mvcc.OpDelete:
			b = binary.AppendVarint(mvcc.AppendKeyValues(b, op.Prev), op.Deleted)
		case mvcc.OpTxn:
			b = appendTxnResult(b, op.Txn)
		}
	}
	return b
}

func readTxnResult(d *codec.Reader, depth int) *mvcc.TxnResult {
	if depth > mvcc.MaxDepth {
		d.Fail("transactions are nested more than %d deep", mvcc.MaxDepth)
		return nil
	}
	r := &mvcc.TxnResult{Succeeded: d.Bool()}
	n := d.Count(2)
	if n > 0 {
		// Do not allocate n elements up front. The count comes from untrusted input, and a decoded
		// element is far larger than its encoding. Let the list grow while decoding.
		r.Ops = make([]mvcc.OpResult, 0, min(n, 64))
	}
	for range n {
		if d.Failed() {
			return nil
		}
		op := mvcc.OpResult{Kind: mvcc.OpKind(d.Byte())}
		switch op.Kind {
		case mvcc.OpRange:
			mvcc.ReadRangeResult(d, &op.Range)
		case mvcc.OpPut:
			op.Prev = mvcc.ReadKeyValues(d)
		case mvcc.OpDelete:
			op.Prev, op.Deleted = mvcc.ReadKeyValues(d), d.Varint()
		case mvcc.OpTxn:
			op.Txn = readTxnResult(d, depth+1)
		default:
			d.Fail("an operation has the unknown kind %d", op.Kind)
		}
		r.Ops = append(r.Ops, op)
	}
	return r
}
