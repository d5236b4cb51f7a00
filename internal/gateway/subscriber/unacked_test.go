package subscriber

import (
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// A stream tracks no more unacked deliveries than its limit allows.
func TestUnackedSetIsBounded(t *testing.T) {
	h := unackedSet{limit: 3}
	for seq := range uint64(5) {
		d := delivery(seq)
		h.add([]wire.Delivery{d})
	}
	if b := h.upTo(&almanacv1.Ack{
		Partition: 1, UpTo: &almanacv1.Position{DueMs: 100, Sequence: 4},
	}); len(b.Acks) != 3 || b.Acks[0].Seq != 2 || h.n != 0 {
		t.Fatalf("an ack is about %v, and %d are left", b.Acks, h.n)
	}
}
