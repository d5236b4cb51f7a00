package replica

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

func (g *rig) wantClosed(want base.Timestamp, when string) {
	g.t.Helper()
	if got := g.r.Visible().ClosedTimestamp; got != want {
		g.t.Fatalf("%s, the closed timestamp is %d, want %d", when, got, want)
	}
}

// A read index closes the range only after the leader has confirmed it and the replica has applied
// it, and only if it covers all keys.
func TestK6ClosedTimestampNeedsCompleteReadIndex(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.do(put("a", "1"), 100)
	g.wantClosed(100, "after a write")
	p, _ := proposal(put("a", "2"))
	g.turn(p)
	g.grant(200)

	all, _ := barrier(300)
	some, _ := barrier(400)
	all.Apply, some.Apply, some.Spans = true, true, []base.Span{base.PointSpan(key("b"))}
	g.turn(all)
	g.wantClosed(100, "before the leader is confirmed")
	g.m.lease = true
	g.turn(some)
	g.wantClosed(100, "with a write in flight")
	g.commit()
	g.wantClosed(300, "after the write")

	g.lockKeys("a", "z")
	later, _ := barrier(900)
	later.Apply = true
	g.turn(later)
	g.wantClosed(499, "with locks")
}

// changeSearch is a FindChanges with its response.
type changeSearch struct {
	FindChanges
	done  bool
	found FoundChanges
	err   error
}

func (g *rig) findChanges(from base.Timestamp, waiter base.NodeID) *changeSearch {
	s := &changeSearch{FindChanges: FindChanges{
		Span: base.Span{Start: key("a"), End: key("x")}, From: feed.Position{At: from}, Waiter: waiter,
		WaitUntil: g.now.Add(time.Second),
	}}
	s.Done = func(found FoundChanges, err error) { s.done, s.found, s.err = true, found, err }
	g.turn(&s.FindChanges)
	return s
}

func (s *changeSearch) String() string {
	var list []string
	for _, p := range s.found.Versions {
		list = append(list, fmt.Sprintf("%s@%d", keys.UserKey(p.Key), uint64(p.At)))
	}
	return fmt.Sprintf("done %v, scan %v, %v before %d, %v", s.done, s.found.MustScan, list, uint64(s.found.End.At),
		fault.KindOf(s.err) != 0)
}

func TestFindChangesWaitsForAChangeOfItsSpan(t *testing.T) {
	pool := admission.NewPool(1 << 20)
	g := newRig(t, userRange, func(o *Options) { o.Watches = pool })
	g.serve()
	g.do(put("a", "1"), 100)
	want := func(s *changeSearch, want string) {
		t.Helper()
		if s.String() != want {
			t.Fatalf("got %v, want %s", s, want)
		}
	}
	want(g.findChanges(100, 1), "done true, scan true, [] before 101, false")
	s := g.findChanges(101, 1)
	g.do(put("y", "1"), 200)
	want(s, "done false, scan false, [] before 0, false")
	g.do(put("b", "1"), 300)
	want(s, "done true, scan false, [b@300] before 301, false")

	replaced, other := g.findChanges(301, 1), g.findChanges(301, 2)
	s = g.findChanges(301, 1)
	if !replaced.done || other.done || s.done {
		t.Fatalf("a node's new request must end only its previous one: %v; %v; %v", replaced, other, s)
	}
	g.tick(time.Second)
	want(s, "done true, scan false, [] before 301, false")
	if pool.Used() == 0 {
		t.Error("the buffer is not accounted for")
	}
	if g.tick(watchedTimeout); g.r.changes.recent != nil || pool.Used() != 0 {
		t.Errorf("a range without watches keeps a buffer, and %d bytes", pool.Used())
	}
}

// The new range may write below this range's closed timestamp, so a reader must not get that
// timestamp for keys that were split off.
func TestFindChangesRejectsKeysThatWereSplitOff(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	waiting := g.findChanges(1, 1)
	g.do(splitAt(key("m")), 0)
	for _, s := range []*changeSearch{waiting, g.findChanges(1, 0)} {
		if fault.KindOf(s.err) != fault.WrongRange {
			t.Errorf("got %v", s)
		}
	}
}

func TestFindChangesScansAfterSnapshot(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.do(put("a", "1"), 100)
	waiting := g.findChanges(101, 1)
	mark := base.LogMark{Index: 90, Term: 9}
	s, _ := g.arrived(mark, mark)
	s.State.FeatureLevel = command.Level
	g.m.follow(102, g.m.st.LastIndex)
	g.turn(s)
	if want := "done true, scan true, [] before 901, false"; waiting.String() != want {
		t.Errorf("got %v, want %s", waiting, want)
	}
}

// Followers normally learn of a commit with the next entry, or after some milliseconds.
func TestLeaderAnnouncesCommitsWhileAFollowerIsWatched(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.m.lease = true
	announced := func(at base.Timestamp) bool {
		g.do(put("a", "1"), at)
		return slices.Contains(g.m.notices, replication.Notice(replication.Awaited{Index: g.m.st.LastIndex}))
	}
	before := announced(100)
	closing, _ := barrier(150)
	g.turn(closing)
	during := announced(200)
	g.tick(watchedTimeout)
	if after := announced(300); before || !during || after {
		t.Errorf("announced before the watch: %v, during: %v, after: %v", before, during, after)
	}
}
