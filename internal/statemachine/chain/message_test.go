package chain

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/property"
)

var _ replica.Machine = (*Machine)(nil)

func TestBody(t *testing.T) {
	var e replication.Bodies
	property.Check(t, func(t *rapid.T) {
		number := rapid.Uint64()
		b := body{
			kind: kind(rapid.Byte().Draw(t, "kind")), reply: rapid.Bool().Draw(t, "reply"),
			saved: number.Draw(t, "saved"), commit: number.Draw(t, "commit"),
			rounds: rounds{clock.Mono(number.Draw(t, "round")), clock.Mono(number.Draw(t, "echo"))},
		}
		enc := e.Keep(b.append(e.Room(maxBody)))
		var got body
		if len(enc) > maxBody || !got.decode(enc) || got != b {
			t.Fatalf("%+v became %+v in %d bytes", b, got, len(enc))
		}
		if got.decode(enc[:len(enc)-1]) || got.decode(append(enc, 0)) {
			t.Fatal("a body that is cut short, or goes on, was taken")
		}
	})
}

// Bodies come from other nodes, so no input may cause a panic, and every input that parses must
// round-trip.
func FuzzDecode(f *testing.F) {
	f.Add((&body{kind: kindAppend, reply: true, saved: 300, commit: 1 << 20, rounds: rounds{1 << 50, 7}}).append(nil))
	f.Fuzz(func(t *testing.T, enc []byte) {
		var b, again body
		if b.decode(enc) && (!again.decode(b.append(nil)) || again != b) {
			t.Errorf("%x is %+v, then %+v", enc, b, again)
		}
	})
}
