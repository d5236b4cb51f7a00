package twophase

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// part is a range that one part of an attempt is in, as simple as the protocol allows.
type part struct {
	record Record
	locked bool
	wrote  base.Timestamp // when the attempt took effect here
}

// world plays one attempt: its coordinator and those who recover it, while messages get lost, come
// twice, and overtake one another.
type world struct {
	r       *rand.Rand
	clock   base.Timestamp
	parts   map[string]*part
	changed bool // what was read elsewhere has changed
	flying  []func()
}

func (w *world) part(anchor []byte) *part { return w.parts[string(anchor)] }

// do is what a range does with a message.
func (w *world) do(m Message) (a Response, err error) {
	w.clock++
	switch b := m.Body.(type) {
	case *Prewrite:
		p := w.part(b.Anchor())
		switch {
		case p.record.State != 0:
		case p.wrote != 0:
			return Response{Record: Record{At: p.wrote}, Done: true}, nil
		default:
			p.locked, p.record = true, Record{
				State: Prepared, At: w.clock, Primary: b.Parts != nil, Implicit: b.Implicit, Parts: b.Parts,
			}
		}
		return Response{Record: p.record}, nil
	case *Probe:
		return w.resolve(&Outcome{Anchor: b.Anchor}, true), nil
	case *Outcome:
		return w.resolve(b, false), nil
	case *Check:
		if w.changed {
			return a, fault.New(fault.Conflict, "it was changed")
		}
	}
	return a, nil
}

func (w *world) resolve(o *Outcome, probe bool) Response {
	p := w.part(o.Anchor)
	state := Aborted
	if o.Committed != 0 {
		state = Committed
	}
	switch {
	case p.record.State == 0 && state == Aborted:
		p.record.State = Aborted
	case p.record.State == 0:
		return Response{Record: Record{State: Aborted}}
	case p.record.State == Prepared && !probe:
		p.record.State, p.record.At = state, o.Committed
	}
	a := Response{Record: p.record}
	if probe || a.State != state {
		return a
	}
	if p.locked && state == Committed {
		p.wrote = o.Committed
	}
	p.locked = false
	if state == Committed && (!p.record.Primary || o.Last) {
		p.record = Record{}
	}
	return a
}

// send puts the messages of a machine on their way.
func (w *world) send(m interface {
	HandleResponse(Message, Response, error) []Message
}, all []Message) {
	for _, msg := range all {
		deliver := func() {
			a, err := w.do(msg)
			w.flying = append(w.flying, func() {
				if w.r.IntN(12) == 0 {
					a, err = Response{}, fault.New(fault.UnknownOutcome, "no answer")
				}
				w.send(m, m.HandleResponse(msg, a, err))
			})
		}
		w.flying = append(w.flying, deliver)
		if w.r.IntN(8) == 0 {
			w.flying = append(w.flying, func() { _, _ = w.do(msg) }) // again, and nobody waits for the answer
		}
	}
}

// An attempt commits in all of its ranges or in none, whichever messages are lost and whichever
// node recovers it. The client's verdict matches that outcome.
func TestCommitIsAtomicAcrossParts(t *testing.T) {
	ends := map[string]int{}
	for seed := range uint64(30_000) {
		w := &world{r: rand.New(rand.NewPCG(seed, 1)), parts: map[string]*part{}, clock: 10}
		var writes [][]mvcc.Write
		names := []string{"a", "b", "c"}[:1+w.r.IntN(3)]
		for _, k := range names {
			w.parts[k] = &part{}
			writes = append(writes, []mvcc.Write{{Key: []byte(k)}})
		}
		reads := []base.Span{base.PointSpan([]byte("a"))}
		if len(names) == 1 || w.r.IntN(2) == 0 {
			reads = append(reads, base.PointSpan([]byte("x")))
			w.changed = w.r.IntN(4) == 0
		}
		c := NewCoordinator(base.Attempt{Random: seed}, 5, reads, writes, nil)
		w.send(c, c.Begin())
		recoverFrom := func(k string) {
			r := NewRecovery(&base.Holder{
				Attempt: base.Attempt{Random: seed}, Primary: []byte("a"), First: []byte(k), Last: []byte(k),
			})
			w.send(r, r.Begin())
		}
		dies := w.r.IntN(60)
		for step := 0; len(w.flying) > 0; step++ {
			if dies == step {
				c.step = ended // the machine hears nothing any more
			}
			i := w.r.IntN(len(w.flying))
			next := w.flying[i]
			w.flying = slices.Delete(w.flying, i, i+1)
			next()
			if k := names[w.r.IntN(len(names))]; w.parts[k].locked && w.r.IntN(15) == 0 {
				recoverFrom(k)
			}
		}
		for range 100 { // as long as a lock or the record is left
			for _, k := range names {
				if p := w.parts[k]; p.locked || p.record.Primary && p.record.State == Committed {
					recoverFrom(k)
				}
			}
			for len(w.flying) > 0 {
				next := w.flying[0]
				w.flying = w.flying[1:]
				next()
			}
		}
		at := w.parts["a"].wrote
		for k, p := range w.parts {
			if p.wrote != at || p.locked || p.record.State == Committed || p.record.State == Prepared {
				t.Fatalf("seed %d: part a took effect at %d, part %s is %+v", seed, at, k, p)
			}
		}
		v := c.Verdict()
		end := "nothing"
		switch {
		case v == nil:
		case v.Committed != 0:
			end = "committed"
		case v.Ambiguous:
			end = "doubt"
		case v.Final:
			end = "final"
		default:
			end = "again"
		}
		if v != nil && (v.Committed != 0 || !v.Ambiguous) && v.Committed != at {
			t.Fatalf("seed %d: the client heard %+v, and it took effect at %d", seed, v, at)
		}
		if at != 0 && w.changed {
			t.Fatalf("seed %d: it is committed, although what it read has changed", seed)
		}
		ends[end]++
	}
	if len(ends) != 5 {
		t.Errorf("not all ends came: %v", fmt.Sprint(ends))
	}
}

// The Check validates a span that was read except for the written keys, which the attempt has
// locked itself.
func TestCheckExcludesWrittenKeys(t *testing.T) {
	write := func(keys ...string) (list []mvcc.Write) {
		for _, k := range keys {
			list = append(list, mvcc.Write{Key: []byte(k)})
		}
		return list
	}
	span := func(a, b string) base.Span { return base.Span{Start: []byte(a), End: []byte(b)} }
	c := NewCoordinator(base.Attempt{}, 5, []base.Span{span("b", "y"), base.PointSpan([]byte("q"))},
		[][]mvcc.Write{write("a", "b", "d"), write("x", "z")}, nil)
	if got, want := fmt.Sprintf("%s", c.check.Reads), fmt.Sprintf("%s",
		[]base.Span{span("b\x00", "d"), span("d\x00", "x"), span("x\x00", "y"), span("q", "q\x00")}); got != want {
		t.Errorf("repeated are %q, want %q", got, want)
	}
	if got := fmt.Sprintf("%s %s", c.prewrites[0].Reads, c.prewrites[1].Reads); got != fmt.Sprintf("%s %s",
		[]base.Span{span("b", "b\x00"), span("d", "d\x00")}, []base.Span{span("x", "x\x00")}) {
		t.Errorf("the locks check %q", got)
	}
}

// A message is lazy only if the client has already been told that the transaction committed.
func TestCoordinatorMarksMessagesLazyAfterCommit(t *testing.T) {
	for name, c := range map[string]struct {
		reads  []base.Span
		fails  bool
		decide bool // the decision is lazy
		tell   bool // what the others hear is
	}{
		"committed once it is prepared":  {decide: true, tell: true},
		"committed by the primary":       {reads: []base.Span{base.PointSpan([]byte("m"))}, tell: true},
		"aborted, so the next one waits": {fails: true},
	} {
		m := NewCoordinator(base.Attempt{Random: 1}, 5, c.reads,
			[][]mvcc.Write{{{Key: []byte("a")}}, {{Key: []byte("z")}}}, nil)
		var next []Message
		for i, msg := range m.Begin() {
			var err error
			if c.fails && i == 1 {
				err = fault.New(fault.Locked, "")
			}
			next = append(next, m.HandleResponse(msg, Response{Record: Record{State: Prepared, At: 9}}, err)...)
		}
		if c.reads != nil {
			next = m.HandleResponse(next[0], Response{}, nil)
		}
		state := Committed
		if c.fails {
			state = Aborted
		}
		tell := m.HandleResponse(next[0], Response{Record: Record{State: state, At: 9}}, nil)
		if next[0].Lazy != c.decide || len(tell) != 1 || tell[0].Lazy != c.tell {
			t.Errorf("%s: the decision %+v, then %+v", name, next, tell)
		}
	}
}
