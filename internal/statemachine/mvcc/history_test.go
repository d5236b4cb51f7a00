package mvcc

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/property"
)

// TestHistoryHasEachWrite compares the history of a key with the writes that were made. The history
// must omit the traces that retries leave, and deletes of a key that was already deleted.
func TestHistoryHasEachWrite(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		v, tries := newView(), new(RequestLog).Above(0)
		var want []string // the newest last
		at := base.TimestampAt(1)
		for i := range rapid.IntRange(0, 12).Draw(t, "writes") {
			at += 2
			op := put("k", fmt.Sprint("v", i))
			if rapid.Bool().Draw(t, "delete") {
				op = Op{Kind: OpDelete, Span: point("k")}
			}
			is := len(want) > 0 && !strings.HasSuffix(want[len(want)-1], "deleted")
			request := base.RequestID{Client: 1, Number: base.RequestNumberAt(at.Millis()) + uint64(i)}
			for _, again := range []bool{false, true}[:rapid.IntRange(1, 2).Draw(t, "tries")] {
				c := Commit{
					At: at, Respond: true, RequestLog: tries,
					RequestAttempt: base.RequestAttempt{Request: request, IsRetry: again},
				}
				if _, _, err := Apply(v, OneOp(op), c); err != nil {
					t.Fatal(err)
				}
				if again {
					continue
				}
				if op.Kind == OpPut {
					want = append(want, fmt.Sprintf("%d %s", at, op.Value))
				} else if is {
					want = append(want, fmt.Sprintf("%d deleted", at))
				}
				at++
			}
		}
		slices.Reverse(want)
		var got []string
		for below := base.MaxTimestamp; ; {
			res, err := Range(v, point("k"), RangeOptions{History: true, At: below, Limit: 2}, nil)
			if err != nil {
				t.Fatal(err)
			}
			for _, kv := range res.KVs {
				text := string(kv.Value)
				if kv.Version == 0 {
					text = "deleted"
				}
				got = append(got, fmt.Sprintf("%d %s", kv.ModRevision, text))
				below = kv.ModRevision - 1
			}
			if !res.More {
				break
			}
		}
		if n := len(got) - 1; n >= 0 && len(want) == n && strings.HasSuffix(got[n], "deleted") {
			got = got[:n] // a delete of what never was; callers know whether something older may be gone
		}
		if !slices.Equal(got, want) {
			t.Fatalf("%q, want %q", got, want)
		}
	})
}
