package command

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

// LeaseKind returns the kind of command for a batch of operations on key leases.
func LeaseKind(b *lease.Batch) Kind {
	if slices.ContainsFunc(b.Ops, func(op lease.Op) bool { return op.Ends() }) {
		return KindEndLeases
	}
	return KindLeases
}

func encodeLeases(b *lease.Batch) (p parts) {
	for i := range b.Ops {
		op := &b.Ops[i]
		p.writes = append(p.writes, base.PointSpan(op.Lease))
		p.body = codec.AppendBytes(codec.AppendBool(append(p.body, byte(op.Kind)), op.Last), op.User)
		p.body = codec.AppendNumbers(p.body, uint64(op.TTL), uint64(op.Granted), uint64(op.At), op.Kept, op.Examined)
		p.body = codec.AppendList(p.body, op.Keys, func(b []byte, key *[]byte) []byte {
			return codec.AppendBytes(b, *key)
		})
	}
	return p
}

// decodeLeases returns a decoder for a kind of command that may or may not end leases.
func decodeLeases(mayEnd bool) func(bodyDecoder) (*lease.Batch, error) {
	return func(d bodyDecoder) (*lease.Batch, error) {
		b := &lease.Batch{}
		for len(d.writes) > 0 && !d.Failed() {
			op := lease.Op{Lease: d.key(), Kind: lease.OpKind(d.Byte()), Last: d.Bool(), User: d.Text()}
			op.TTL, op.Granted, op.At = int64(d.Uvarint()), base.Timestamp(d.Uvarint()), base.Timestamp(d.Uvarint())
			op.Kept, op.Examined = d.Uvarint(), d.Uvarint()
			op.Keys = codec.List(&d.Reader, 1, func(r *codec.Reader, key *[]byte) { *key = r.Bytes() })
			switch {
			case d.Failed():
			case op.Kind < lease.Grant || op.Kind > lease.Expire || op.Ends() && !mayEnd:
				d.Fail("the command must not have an operation of kind %d on a key lease", op.Kind)
			case !lease.ValidKey(op.Lease):
				d.Fail("%x is not the key of a key lease", op.Lease)
			case op.Kind == lease.Grant && (op.TTL < lease.MinTTL || op.TTL > lease.MaxTTL):
				d.Fail("the time to live of a key lease, %d s, is out of range", op.TTL)
			}
			b.Ops = append(b.Ops, op)
		}
		return b, d.finish()
	}
}

// leasesGrow reports whether a batch needs free disk space. Renewals must work on a full disk.
func leasesGrow(body any) bool {
	return slices.ContainsFunc(body.(*lease.Batch).Ops, func(op lease.Op) bool {
		return op.Kind == lease.Grant || op.Kind == lease.Attach
	})
}

// leases returns the parts of the range's state that commands on key leases need.
func (a application) leases() *lease.Range {
	return &lease.Range{
		Commit: a.commit(), View: a.view, Span: a.state.Descriptor.Span, Locked: a.state.HasLocks(), Observer: a.Leases,
	}
}

func applyLeases(a application, b *lease.Batch) (res Result, err error) {
	res.Leases, err = b.Apply(a.leases())
	return res, err
}

// appendLeaseResults encodes the last field of a result. It takes the place of the responses of a
// two-phase commit command, and begins like an empty list of them.
func appendLeaseResults(b []byte, results []lease.Result) []byte {
	return codec.AppendList(append(b, 0), results, func(b []byte, r *lease.Result) []byte {
		return codec.AppendNumbers(append(b, byte(r.Status)), uint64(r.TTL))
	})
}

func readLeaseResults(d *codec.Reader) []lease.Result {
	results := codec.List(d, 2, func(d *codec.Reader, r *lease.Result) {
		r.Status, r.TTL = lease.Status(d.Byte()), int64(d.Uvarint())
	})
	if len(results) == 0 {
		d.Fail("the last list of a result is present but empty")
	}
	return results
}
