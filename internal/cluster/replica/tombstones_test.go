package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Until the leader has written the tombstones of a large delete, it holds back only the changes of
// the deleted span, and refuses to pause for a backup.
func TestLargeDeleteDelaysOnlyItsOwnChanges(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.do(put("b", "1"), 100)
	g.do(encodeInternal(command.Header{Kind: command.KindPrewrite, SpanEpoch: 1}, &twophase.Prewrite{
		Attempt: attempt, Primary: key("0"), Writes: []mvcc.Write{{Key: key("a"), End: key("c"), Delete: true}},
	}), 500)
	g.do(encodeInternal(command.Header{Kind: command.KindResolve, SpanEpoch: 1}, &twophase.Resolve{
		Outcomes: []twophase.Outcome{{Attempt: attempt, Committed: 600, Spans: []base.Span{base.PointSpan(key("a"))}}},
	}), 0)
	if s := g.findChanges(200, 0); !s.found.Deleting || s.found.End.At != 600 {
		t.Errorf("the deleted span has the changes %+v", s.found)
	}
	var other FoundChanges
	var refused error
	g.turn(&FindChanges{
		Span: base.PointSpan(key("d")), From: feed.Position{At: 200}, Done: func(f FoundChanges, _ error) { other = f },
	})
	g.turn(&Hold{Duration: time.Second, Done: func(_ base.Span, err error) { refused = err }})
	if other.Deleting || other.End.At <= 600 || fault.KindOf(refused) != fault.Busy {
		t.Errorf("another key has the changes %+v, and a backup got %v", other, refused)
	}
	g.commit()
	if s := g.findChanges(200, 0); s.found.Deleting || s.found.End.At <= 600 {
		t.Errorf("after the tombstones, the deleted span has the changes %+v", s.found)
	}
}
