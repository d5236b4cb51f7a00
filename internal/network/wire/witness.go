package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Witness is a caller's own replica of the range that it asks for a read index or for timestamps.
// The caller promises to discard the response unless that replica is still in Term when the
// response arrives. The leader may therefore count the replica toward the quorum that confirms its
// leadership. The zero value promises nothing.
type Witness struct {
	Replica base.ReplicaID
	Term    uint64
}

// Check keeps the promise. It returns an error if the response to a request with this witness must
// be discarded. The argument `now` describes the caller's replica after the response has arrived.
func (w *Witness) Check(r base.RangeID, now Witness) error {
	if w.present() && *w != now {
		return fault.NotLeaderOf(r, 0)
	}
	return nil
}

func (w *Witness) present() bool { return *w != Witness{} }

func (w *Witness) append(b []byte) []byte {
	if !w.present() {
		return b
	}
	return codec.AppendNumbers(b, uint64(w.Replica), w.Term)
}

func (w *Witness) read(d *codec.Reader) {
	w.Replica, w.Term = base.ReplicaID(d.Uvarint()), d.Uvarint()
	if !w.present() {
		d.Fail("the optional witness must not be empty when present")
	}
}
