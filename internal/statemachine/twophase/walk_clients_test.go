package twophase_test

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/mutation"
)

// The clients of the walk, and who does what they ask for.

// request is what a client wants: to append its name to some keys, if it has read them, and else to
// write it there.
type request struct {
	name       string
	by         base.RequestAttempt
	reads      []string
	writes     []string
	deletes    string          // one of the writes; "": none
	erases     string          // adjacent keys, none of them in `writes`, that span locks delete
	items      []timeline.Item // by partition
	decides    *place          // of an event with a guard that the only item decides about, by what was read
	plain      bool            // a put without a snapshot, which needs one range
	snapshot   base.Timestamp
	got        map[string]string
	tries      int
	doubt      bool // an attempt may have committed, or still do so
	start, end int
	over       bool           // the client was told
	at         base.Timestamp // that it committed at
}

// reading is a read of one key and what it found.
type reading struct {
	key        string
	at         base.Timestamp
	value      string
	start      int  // see moment
	linearized bool // it sees all that was committed before its start
}

type machine interface {
	Begin() []twophase.Message
	HandleResponse(twophase.Message, twophase.Response, error) []twophase.Message
}

// play hosts a machine until it dies. changed is called after each step.
func (w *world) play(m machine, by base.RequestAttempt, changed, dies func()) {
	dead := false
	var send func([]twophase.Message)
	send = func(all []twophase.Message) {
		for _, msg := range all {
			answered := false
			answer := func(a twophase.Response, err error) {
				w.fly(func() {
					if answered || dead {
						return
					}
					if w.chance(40) {
						dead = true
						w.log("a coordinator or recovery dies")
						w.count["died"]++
						dies()
						return
					}
					answered = true
					next := m.HandleResponse(msg, a, err)
					changed()
					send(next)
				})
			}
			sent, refused := 0, 0
			try := func() {
				w.deliver(msg, by, func(a twophase.Response, err error) {
					if err != nil {
						refused++
						a.NeverPrepared = refused == sent
					}
					answer(a, err)
				})
			}
			lost := false
			for again := true; again; again = w.chance(8) { // it is sent again after a lost answer
				if sent++; w.chance(25) {
					lost = true
				} else {
					w.fly(try)
				}
			}
			if lost || w.chance(25) {
				answer(twophase.Response{}, fault.New(fault.Unavailable, "no answer came in time"))
			}
		}
	}
	send(m.Begin())
}

func (w *world) recover(h *base.Holder) {
	w.count["recovered"]++
	w.log("recovery of %d led by %q", h.Attempt.Random, h.Key)
	w.play(twophase.NewRecovery(h), base.RequestAttempt{}, func() {}, func() {})
}

// read reads a key at a timestamp, once no lock is in the way.
func (w *world) read(k string, at base.Timestamp, done func(string, error)) {
	if mutation.On(mutation.VersionsFirst) {
		r, told := w.owner(logical(k)), done
		r.promised = max(r.promised, at)
		early := w.value(k, at)
		done = func(_ string, err error) { told(early, err) }
		w.fly(func() { w.readUnlocked(k, at, done) })
		return
	}
	w.readUnlocked(k, at, done)
}

func (w *world) readUnlocked(k string, at base.Timestamp, done func(string, error)) {
	r := w.owner(logical(k))
	if r.gone || at < r.state.GCThreshold {
		done("", errGone)
		return
	}
	r.promised = max(r.promised, at)
	if err := w.locked(k, at); err != nil {
		if h := fault.As(err).Holder; w.calm || w.r.IntN(8) == 0 {
			w.recover(h)
		}
		w.fly(func() { w.readUnlocked(k, at, done) })
		return
	}
	done(w.value(k, at), nil)
}

// locked returns the error for a read of a key that has to wait.
func (w *world) locked(k string, at base.Timestamp) error {
	_, err := w.owner(logical(k)).state.SpanLocks.Range(w.view, point(k), mvcc.RangeOptions{At: at}, nil)
	return cmp.Or(mvcc.Locked(w.view, []base.Span{point(k)}, at), err)
}

func (w *world) value(k string, at base.Timestamp) string {
	res, err := w.owner(logical(k)).state.SpanLocks.Range(w.view, point(k), mvcc.RangeOptions{At: at}, nil)
	if err != nil && fault.KindOf(err) != fault.Locked {
		w.fail("%v", err)
	}
	if len(res.KVs) == 0 {
		return ""
	}
	return string(res.KVs[0].Value)
}

type version struct {
	at    base.Timestamp
	value string
}

// versions returns all versions of a key, the newest first. One without a value deletes it.
func (w *world) versions(k string) []version {
	list := w.written(k)
	for i := range list {
		list[i].value = w.value(k, list[i].at)
	}
	return list
}

// written returns when a key was written, the newest first.
func (w *world) written(k string) (list []version) {
	it, err := w.view.NewIter(keys.FamilySpan(keys.FamilyVersion, point(k)))
	if err != nil {
		w.fail("%v", err)
		return nil
	}
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		_, _, suffix, _ := keys.Decode(it.Key())
		at, _ := keys.VersionTimestamp(suffix)
		list = append(list, version{at: at})
	}
	return list
}

// begin has the client read at a snapshot, and then commit.
func (w *world) begin(q *request) {
	w.moment++
	q.start, q.snapshot, q.got = w.moment, w.fetch(), map[string]string{}
	if q.decides == nil {
		q.by.Request = base.RequestID{Client: uint64(len(w.requests)) + 1, Number: base.RequestNumberAt(w.now.Millis())}
	}
	w.requests = append(w.requests, q)
	var next func()
	next = func() {
		if len(q.got) == len(q.reads) {
			w.attempt(q)
			return
		}
		k := q.reads[len(q.got)]
		w.read(k, q.snapshot, func(v string, err error) {
			if err != nil {
				w.tell(q, 0)
				return
			}
			q.got[k] = v
			w.fly(next)
		})
	}
	w.fly(next)
}

// tell answers a client: that its request committed at a timestamp, or never will.
func (w *world) tell(q *request, at base.Timestamp) {
	if q.over {
		if q.at != at {
			w.fail("%s was told %d and then %d", q.name, q.at/tick, at/tick)
		}
		return
	}
	w.moment++
	q.over, q.at, q.end = true, at, w.moment
	w.log("%s is told %d", q.name, at/tick)
	if at != 0 {
		w.toldItems(q)
		w.count["committed"]++
	} else {
		w.count["refused"]++
	}
}

const mostTries = 5

// again begins another attempt, through another gateway as it were.
func (w *world) again(q *request) {
	if !q.over && q.tries < mostTries {
		q.by.IsRetry = true
		w.fly(func() { w.attempt(q) })
	}
}

// failed takes note of an attempt that did not commit.
func (w *world) failed(q *request, v twophase.Verdict) {
	q.doubt = q.doubt || v.Ambiguous
	if fault.KindOf(v.Cause) == fault.ItemRefused {
		w.refusedItem(q, fault.As(v.Cause))
	}
	if v.EndsRequest(q.doubt) {
		// After a split, a part of a span may hold no trace of an earlier attempt. A gateway
		// therefore searches all ranges before it believes a rejection.
		if q.erases == "" || !q.doubt {
			w.tell(q, 0)
		}
		return
	}
	if h := fault.As(v.Cause).Holder; h != nil && (h.Request == q.by.Request || w.calm) {
		w.recover(h)
	}
	w.again(q)
}

func (w *world) attempt(q *request) {
	if q.over {
		return
	}
	by := q.by
	if q.tries++; w.chance(8) { // the client gives up waiting, while this attempt may live
		q.doubt = true
		w.again(q)
	}
	if q.decides != nil {
		decision := &timeline.Decision{Position: q.decides.at, Skip: q.got[q.reads[0]] != ""}
		q.items = []timeline.Item{{Partition: partitionOf(int(q.decides.partition)), Decide: decision}}
	}
	var parts [][]mvcc.Write
	var reads []base.Span
	var last *span
	for _, k := range slices.Sorted(slices.Values(append(strings.Split(q.erases, ""), q.writes...))) {
		if r := w.owner(logical(k)); r != last {
			parts, last = append(parts, nil), r
		}
		if strings.Contains(q.erases, k) {
			parts[len(parts)-1] = erase(parts[len(parts)-1], k)
			continue
		}
		one := mvcc.Write{Key: logical(k), Value: []byte(q.got[k] + q.name), Delete: k == q.deletes}
		if one.Delete {
			one.Value = nil
		}
		parts[len(parts)-1] = append(parts[len(parts)-1], one)
	}
	alone := len(parts) == 1 && q.erases == ""
	for _, k := range q.reads {
		reads = append(reads, point(k))
		alone = alone && w.owner(logical(k)) == last
	}
	if alone && len(q.items) == 0 {
		w.whole(q, by, parts[0], reads)
		return
	}
	w.count["several"]++
	id := base.Attempt{Expires: w.now + 14*tick, Random: uint64(w.r.IntN(1 << 30))}
	m, told := twophase.NewCoordinator(id, q.snapshot, reads, parts, w.group(q.items)), false
	if id.Random%2 == 0 {
		m.ReportOutcomes()
	}
	w.log("%s tries as %d", q.name, id.Random)
	w.play(m, by, func() {
		v := m.Verdict()
		if v == nil || told {
			return
		}
		if told = true; v.Committed != 0 {
			w.tell(q, v.Committed)
		} else {
			w.failed(q, *v)
		}
	}, func() {
		q.doubt = true
		w.again(q)
	})
}

// erase adds a key to the span that a part deletes.
func erase(part []mvcc.Write, k string) []mvcc.Write {
	if n := len(part); n == 0 || part[n-1].End == nil {
		part = append(part, mvcc.Write{Key: logical(k), Delete: true})
	}
	part[len(part)-1].End = base.PrefixEnd(logical(k))
	return part
}

// whole has one range do all.
func (w *world) whole(q *request, by base.RequestAttempt, writes []mvcc.Write, reads []base.Span) {
	kind, body := command.KindUpdate, any(&mvcc.Update{Snapshot: q.snapshot, Reads: reads, Writes: writes})
	if q.plain {
		kind, body = command.KindTxn, mvcc.OneOp(mvcc.Op{
			Kind: mvcc.OpPut, Span: base.PointSpan(writes[0].Key), Value: writes[0].Value,
		})
	}
	w.order(writes[0].Key, kind, by, func(*span) any { return body }, func(res command.Result, err error) {
		w.fly(func() {
			err := res.Outcome(err)
			switch {
			case w.chance(12):
				q.doubt = true
				w.again(q)
			case err == nil:
				w.tell(q, res.Timestamp)
			default:
				w.failed(q, twophase.Verdict{Cause: err, Final: twophase.Final(err)})
			}
		})
	})
}

// look reads a key as clients do.
func (w *world) look(k string) {
	w.moment++
	found := reading{key: k, start: w.moment, linearized: true}
	r := w.owner(logical(k))
	if r.gone {
		return
	}
	done := func(v string, err error) {
		if found.value = v; err == nil {
			w.readings = append(w.readings, found)
		}
	}
	atTimestamp := func() {
		found.at = w.fetch()
		w.read(k, found.at, done)
	}
	switch w.r.IntN(3) {
	case 0: // what is final here
		if found.at, found.linearized = r.book.ClosedTimestamp(r.state.LastTimestamp),
			false; found.at >= r.state.GCThreshold {
			done(w.value(k, found.at), nil)
		}
	case 1: // the newest version
		found.at = max(r.state.LastTimestamp, 1) // 0 is another question
		newest := func() {
			if w.locked(k, found.at) == nil || mutation.On(mutation.LocksPassed) {
				done(w.value(k, found.at), nil)
			} else {
				atTimestamp()
			}
		}
		if mutation.On(mutation.NewestInSteps) {
			w.fly(newest)
		} else {
			newest()
		}
	default:
		atTimestamp()
	}
}

func (w *world) pick(n int) (ks []string) {
	for _, i := range w.r.Perm(len(all))[:n] {
		ks = append(ks, all[i:i+1])
	}
	slices.Sort(ks)
	return ks
}

func (w *world) client() {
	q := &request{name: fmt.Sprintf("t%d ", len(w.requests)), writes: w.pick(1 + w.r.IntN(3))}
	switch w.r.IntN(4) {
	case 0:
		q.reads = q.writes
	case 1:
		q.reads = w.pick(1 + w.r.IntN(2))
	case 2:
		q.plain, q.writes = true, q.writes[:1]
	}
	if len(q.writes) > 1 && w.r.IntN(4) == 0 {
		q.deletes = q.writes[w.r.IntN(len(q.writes))]
	}
	if !q.plain && w.r.IntN(2) == 0 {
		if q.items = w.items(q.name); len(q.items) > 0 && w.r.IntN(3) == 0 {
			q.writes, q.deletes = nil, ""
		}
	}
	if len(q.writes) > 0 && !q.plain && w.r.IntN(4) == 0 { // the remaining put shows whether it committed
		from := w.r.IntN(4)
		q.erases, q.writes, q.deletes = all[from:from+2+w.r.IntN(4-from)], q.writes[:1], ""
		if strings.Contains(q.erases, q.writes[0]) {
			q.writes = []string{inShop[:1]}
		}
	}
	w.begin(q)
}
