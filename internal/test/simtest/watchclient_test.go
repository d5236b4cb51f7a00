package simtest

import (
	"cmp"
	"flag"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/lincheck"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	watchSeeds = flag.Int("watches", 0, "how many seeds TestWatchesUnderFaults runs")
	watching   = flag.Bool("watching", false, "the seed given by -seed has clients that watch keys")
)

// Watches receive every change exactly once while nodes crash, ranges split and move, protocols
// switch, transactions hold locks, backups pause writes, and old versions are collected.
func TestWatchesUnderFaults(t *testing.T) {
	tier.Long(t)
	var sum Counts
	seeds := cmp.Or(*watchSeeds, tier.Size(t, 2, 12))
	for i := range seeds {
		cfg := Config{
			Seed: *first + 1100 + uint64(i), Faults: 12 * time.Second, Watches: true,
			Transfers: i%2 == 0, Grow: i%4 == 1, Backups: i%6 == 2, Switch: i%6 == 3,
		}
		res := simulate(t, cfg)
		sum.add(&res.Counts)
		report(t, cfg, res)
	}
	t.Logf("%d changes watched, %d fragments, %d progress reports, %d watches compacted",
		sum.Watched, sum.Fragments, sum.Progress, sum.WatchesCompacted)
	if sum.Watched == 0 || sum.Progress == 0 || sum.Splits == 0 || seeds >= 12 && sum.Fragments == 0 {
		t.Errorf("the runs were too uneventful: %+v", sum)
	}
}

// storedVersion is a version of a key, as a replica has stored it.
type storedVersion struct {
	lincheck.KeyChange
	lease int64
}

// versionLog collects the versions of all keys from the stores, before garbage collection deletes
// them. The watches are checked against it.
type versionLog struct {
	w        *World
	versions map[string]*storedVersion // by physical key; nil for a version that only records a request
	watches  []*lincheck.Watch
}

func (l *load) startWatches(w *World) {
	l.versions = &versionLog{w: w, versions: make(map[string]*storedVersion)}
	var collect func()
	collect = func() {
		l.versions.collect()
		w.after(100*time.Millisecond, collect) // a lock that is resolved late can become garbage at once
	}
	collect()
	for i := range 3 {
		c := &watchClient{w: w, id: i}
		l.clients = append(l.clients, c)
		w.after(w.between(500*time.Millisecond, time.Second), c.connect)
	}
}

func (l *versionLog) collect() {
	const tombstone, trace = 1, 8 // flags of a stored version
	lower, upper := keys.FamilySpan(keys.FamilyVersion, keys.KeyspaceSpan(base.DefaultKeyspace))
	for _, n := range l.w.nodes {
		if !n.up {
			continue
		}
		_ = n.state.Scan(lower, upper, func(physical, value []byte) error {
			if _, known := l.versions[string(physical)]; known {
				return nil
			}
			_, key, suffix, _ := keys.Decode(physical)
			at, _ := keys.VersionTimestamp(suffix)
			v := &storedVersion{KeyChange: lincheck.KeyChange{
				Revision: int64(at), Key: string(keys.UserKey(key)), Deleted: value[0]&tombstone != 0,
			}}
			res, err := mvcc.Range(n.state, base.PointSpan(key), mvcc.RangeOptions{At: at}, nil)
			if len(res.KVs) > 0 {
				v.Value, v.lease = string(res.KVs[0].Value), res.KVs[0].Lease
			}
			if value[0]&trace != 0 {
				v = nil
			}
			if err == nil {
				l.versions[string(physical)] = v
			}
			return nil
		})
	}
}

// all returns the versions in order of revision.
func (l *versionLog) all() []*storedVersion {
	l.collect()
	list := slices.DeleteFunc(slices.Collect(maps.Values(l.versions)), func(v *storedVersion) bool { return v == nil })
	slices.SortFunc(list, func(a, b *storedVersion) int {
		return cmp.Or(cmp.Compare(a.Revision, b.Revision), cmp.Compare(a.Key, b.Key))
	})
	return list
}

// checkWatches checks invariant 14.
func (w *World) checkWatches() {
	l := w.load.versions
	if l == nil {
		return
	}
	var writes []lincheck.KeyChange
	for _, v := range l.all() {
		writes = append(writes, v.KeyChange)
	}
	history := lincheck.NewKeyHistory(writes)
	for _, x := range l.watches {
		if err := history.CheckWatch(x); err != nil {
			w.violated("invariant 14: the watch of [%q, %q) from %d: %v", x.Start, x.End, x.From, err)
			return
		}
	}
}

// watchClient keeps a stream with a few watches. It reads the stream at a varying pace, and resumes
// the watches on another node after a failure.
type watchClient struct {
	w       *World
	id      int
	watches []*lincheck.Watch // of the current stream
	session *watchSession
	goal    base.Timestamp // the revision that the watches must reach once the faults have ended
}

// watchSession is one stream of a watchClient.
type watchSession struct {
	*watchClient
	node    *node
	life    int
	stream  *watch.Stream
	pulling bool
	partial *watch.Watch // the watch whose last update was partial
}

func (c *watchClient) String() string { return fmt.Sprintf("watch client %d", c.id) }

func (c *watchClient) idle() bool {
	behind := func(x *lincheck.Watch) bool { return upTo(x) < int64(c.goal) }
	return c.goal != 0 && !slices.ContainsFunc(c.watches, behind)
}

// upTo returns the revision after which a watch can be resumed.
func upTo(x *lincheck.Watch) int64 {
	if n := len(x.Responses); n > 0 {
		return x.Responses[n-1].UpTo
	}
	return x.From - 1
}

func (c *watchClient) connect() {
	w := c.w
	n := w.anyNode()
	s := &watchSession{watchClient: c, node: n, life: n.life}
	c.session = s
	s.withTimestamp(func(now base.Timestamp) {
		s.stream = n.watches.NewStream(s.wake)
		old := c.watches
		c.watches = nil
		for i := range 3 {
			if i < len(old) && (w.load.stopping || w.chance(0.8)) {
				s.add(now, &lincheck.Watch{Start: old[i].Start, End: old[i].End, From: upTo(old[i]) + 1})
			} else {
				s.add(now, c.newWatch())
			}
		}
	})
	s.supervise()
}

func (c *watchClient) newWatch() *lincheck.Watch {
	w := c.w
	x, i := &lincheck.Watch{End: "\xff"}, w.keysSoFar()-1-w.rng.IntN(keysAtOnce)
	switch w.rng.IntN(4) {
	case 0:
		x.Start, x.End = keyName(i), keyName(i)+"\x00"
	case 1:
		x.Start, x.End = keyName(i), keyName(i+1+w.rng.IntN(4*keysAtOnce))
	}
	if n := len(w.load.acked); n > 0 && w.chance(0.5) {
		x.From = int64(w.load.acked[w.rng.IntN(n)].stamp)
	}
	return x
}

// alive reports whether the session is current, and its node's process still runs.
func (s *watchSession) alive() bool { return s.session == s && s.node.up && s.node.life == s.life }

// withTimestamp calls f in the node's process with a fresh timestamp, unless that fails.
func (s *watchSession) withTimestamp(f func(base.Timestamp)) {
	if !s.alive() {
		return
	}
	s.node.afterFunc(0, func() {
		s.node.store.Timestamps().FetchTimestamps(1, func(now base.Timestamp, err error) {
			if err == nil && s.alive() {
				f(now)
			}
		})
	})
}

// supervise requests progress now and then, and moves to another node if necessary.
func (s *watchSession) supervise() {
	w := s.w
	w.after(w.between(100*time.Millisecond, time.Second), func() {
		if s.session != s {
			return
		}
		if !s.alive() || s.stream == nil || w.chance(0.08) {
			s.reconnect()
			return
		}
		if w.load.stopping || w.chance(0.3) {
			s.withTimestamp(func(now base.Timestamp) {
				if w.load.stopping && s.goal == 0 {
					s.goal = now
				}
				s.stream.RequestProgress(now)
			})
		}
		s.supervise()
	})
}

func (s *watchSession) reconnect() {
	if s.alive() && s.stream != nil {
		s.node.afterFunc(0, s.stream.Close)
	}
	s.connect()
}

func (s *watchSession) add(now base.Timestamp, x *lincheck.Watch) {
	w := s.w
	x.WithPrev = w.chance(0.5)
	_, after, err := s.stream.Watch(watch.Request{
		Span: base.Span{Start: logical(x.Start), End: logical(x.End)}, Now: now, From: base.Timestamp(x.From),
		WithPrev: x.WithPrev, Fragments: w.chance(0.5), Tag: x,
	})
	if x.From = cmp.Or(x.From, int64(now)+1); err != nil { // the node has no room for the watch
		s.life--
	} else {
		x.Responses = append(x.Responses, lincheck.WatchResponse{UpTo: int64(after)})
	}
	s.watches = append(s.watches, x)
	w.load.versions.watches = append(w.load.versions.watches, x)
}

func (s *watchSession) wake() {
	if s.pulling {
		return
	}
	s.pulling = true
	pause := s.w.between(0, time.Millisecond)
	if !s.w.load.stopping && s.w.chance(0.01) {
		pause = s.w.between(0, 3*time.Second)
	}
	s.node.afterFunc(pause, func() {
		if s.pulling = false; s.alive() {
			if u, ok := s.stream.Next(); ok {
				s.received(&u)
				s.wake()
			}
		}
	})
}

func (s *watchSession) received(u *watch.Update) {
	w := s.w
	if s.partial != nil && u.Watch != s.partial && !u.Stalled {
		w.violated("invariant 14: an update interrupts the fragments of a revision")
	}
	switch {
	case u.Stalled:
	case u.Watch == nil:
		w.count.Progress++
		for _, x := range s.watches {
			// A watch may have advanced further without changes, but must not have received any.
			x.Responses = append(x.Responses, lincheck.WatchResponse{UpTo: int64(u.UpTo)})
		}
	case u.Err != nil:
		x := u.Watch.Tag.(*lincheck.Watch)
		if fault.KindOf(u.Err) != fault.Compacted || upTo(x) >= int64(w.load.asked) {
			w.violated("invariant 14: a watch at %d failed, with history from %d: %v", upTo(x), w.load.asked, u.Err)
		}
		w.count.WatchesCompacted++
		s.watches = slices.DeleteFunc(s.watches, func(other *lincheck.Watch) bool { return other == x })
		s.partial = nil
	default:
		x, r := u.Watch.Tag.(*lincheck.Watch), lincheck.WatchResponse{UpTo: int64(u.UpTo), Partial: u.Partial}
		for _, c := range u.Changes {
			change := lincheck.KeyChange{
				Revision: int64(c.ModRevision), Key: string(keys.UserKey(c.Key)), Value: string(c.Value),
				Deleted: c.Deleted(),
			}
			if x.WithPrev && c.Prev != nil {
				change.PrevRevision, change.PrevValue = int64(c.Prev.ModRevision), string(c.Prev.Value)
			}
			r.Changes = append(r.Changes, change)
		}
		x.Responses = append(x.Responses, r)
		w.count.Watched += len(r.Changes)
		if s.partial = nil; u.Partial {
			s.partial = u.Watch
			w.count.Fragments++
		}
	}
}
