package command

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

func encodeUpdate(u *mvcc.Update) (p parts) {
	if len(u.Writes) == 0 {
		p.err = fault.New(fault.Invalid, "an update must write at least one key")
	}
	p.reads = u.Reads
	p.body = codec.AppendNumbers(p.body, uint64(u.Snapshot), uint64(len(u.Reads)), uint64(len(u.Writes)))
	p.keyWrites(u.Writes)
	return p
}

func decodeUpdate(d bodyDecoder) (*mvcc.Update, error) {
	u := &mvcc.Update{Snapshot: base.Timestamp(d.Uvarint())}
	if reads, writes := d.Uvarint(), d.Uvarint(); !d.Failed() &&
		(reads != uint64(len(d.reads)) || writes != uint64(len(d.writes))) {
		d.Fail("the body declares %d reads and %d writes, but the envelope lists %d and %d",
			reads, writes, len(d.reads), len(d.writes))
	}
	if d.Failed() {
		return nil, d.finish()
	}
	u.Reads, d.reads = slices.Clip(d.reads), nil
	if u.Writes = d.keyWrites(); mvcc.DeletesSpans(u.Writes) {
		d.Fail("only a prewrite can delete a span")
	}
	return u, d.finish()
}

func applyUpdate(a application, u *mvcc.Update) (res Result, err error) {
	res.Timestamp, err = mvcc.ApplyUpdate(a.view, u, a.commit())
	return res, err
}

func updatePuts(body any) bool { return putsAny(body.(*mvcc.Update).Writes) }

func putsAny(writes []mvcc.Write) bool {
	return slices.ContainsFunc(writes, func(w mvcc.Write) bool { return !w.Delete && !w.Trace })
}
