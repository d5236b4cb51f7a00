package statestore

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

var steps = flag.Int("steps", 20_000, "how many steps TestRangesMatchModel takes")

// space is a key space and a topic, cut into ranges on two nodes. The maps are the model of what
// they hold.
type space struct {
	t      *testing.T
	rng    *rand.Rand
	ranges []*placed
	now    base.Timestamp
	number uint64
	tries  []func() // each repeats a request that was answered before
	counts []func() // each ends a count of live bytes that began before

	values map[string]string
	events map[base.PartitionID][]base.Position

	counted int
}

// placed is a range and the engine that holds it.
type placed struct {
	*command.State
	e     engine.Engine
	known mvcc.RangeRequestLog
}

// place opens a range that an engine holds.
func place(st *command.State, e engine.Engine) *placed {
	return &placed{st, e, new(mvcc.RequestLog).Above(st.LastTimestamp)}
}

func newSpace(t *testing.T, seed uint64) *space {
	s := &space{
		t: t, rng: rand.New(rand.NewPCG(seed, 1)), now: base.TimestampAt(1_000_000), values: map[string]string{},
		events: map[base.PartitionID][]base.Position{},
	}
	for i, d := range []base.RangeDescriptor{
		{Keyspace: base.DefaultKeyspace, Span: keys.KeyspaceSpan(base.DefaultKeyspace)},
		{Topic: 7, Span: keys.PartitionSpan(7, 0, 8)},
	} {
		d.Range, d.SpanEpoch, d.ConfigEpoch = base.RangeID(i+2), 1, 1
		p := place(&command.State{Descriptor: d, FeatureLevel: 1}, memengine.New(memengine.Options{}))
		s.ranges = append(s.ranges, p)
		b := p.e.NewBatch(false)
		s.save(b, p)
		s.commit(b)
	}
	return s
}

// owner returns the range that owns a logical key.
func (s *space) owner(key []byte) *placed {
	return s.ranges[slices.IndexFunc(s.ranges, func(p *placed) bool { return p.Descriptor.Span.ContainsKey(key) })]
}

// apply applies a command in the range that owns a key, as its replicas would.
func (s *space) apply(key []byte, h command.Header, body any) command.Result {
	s.t.Helper()
	p := s.owner(key)
	h.SpanEpoch = p.Descriptor.SpanEpoch
	if h.Kind.NeedsTimestamp() {
		s.now += base.Timestamp(1 + s.rng.IntN(1<<base.LogicalBits))
		h.Timestamp = s.now
	}
	env, err := command.Encode(h, body)
	if err != nil {
		s.t.Fatal(err)
	}
	b := p.e.NewBatch(true)
	res, err := command.Apply(b, p.State, env, command.Local{Respond: true, RequestLog: p.known})
	if err != nil || res.Rejection != nil {
		s.t.Fatalf("%+v in %+v: %v, %v", h, p.Descriptor, err, res.Rejection)
	}
	if res.Split != nil {
		first, err := p.Inherit(b, res.Split)
		if err != nil {
			s.t.Fatal(err)
		}
		right := place(first, p.e)
		s.ranges = append(s.ranges, right)
		s.save(b, right)
	}
	s.save(b, p)
	s.commit(b)
	return res
}

// save writes the state record of a range.
func (s *space) save(b engine.Batch, p *placed) {
	if err := b.Set(keys.RangeState(p.Descriptor.Range), command.EncodeState(nil, p.State)); err != nil {
		s.t.Fatal(err)
	}
}

func (s *space) commit(b engine.Batch) {
	defer b.Close()
	if err := b.Commit(false); err != nil {
		s.t.Fatal(err)
	}
}

func (s *space) request() base.RequestID {
	s.number++
	return base.RequestID{Client: 1, Number: base.RequestNumberAt(s.now.Millis()) + s.number%1000}
}

func (s *space) put() {
	name := fmt.Sprintf("k%02d", s.rng.IntN(40))
	key, value := keys.User(base.DefaultKeyspace, []byte(name)), fmt.Sprint(s.rng.Uint32())
	txn := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: base.PointSpan(key), Value: []byte(value)}}}
	h := command.Header{Kind: command.KindTxn, RequestAttempt: base.RequestAttempt{Request: s.request()}}
	first := s.apply(key, h, txn)
	s.values[name] = value
	h.IsRetry = true
	s.tries = append(s.tries, func() {
		if again := s.apply(key, h, txn); again.Timestamp != first.Timestamp {
			s.t.Fatalf("%s = %s was written at %v and again at %v", name, value, first.Timestamp, again.Timestamp)
		}
	})
}

func (s *space) publish() {
	p := base.PartitionID{Topic: 7, Partition: base.Partition(s.rng.IntN(8))}
	n := 1 + s.rng.IntN(3)
	body := &timeline.Publish{Batches: []timeline.Batch{{
		Partition: p, Events: make([]timeline.NewEvent, n),
		Parts: []timeline.Part{{Request: s.request(), Events: uint32(n)}},
	}}}
	for i := range n {
		body.Batches[0].Events[i].DelayMS = s.rng.Int64N(10_000)
	}
	first := s.apply(keys.Partition(p), command.Header{Kind: command.KindPublish}, body)
	for _, e := range first.Published {
		if want := uint64(len(s.events[p])); e.Position.Seq != want {
			s.t.Fatalf("event %d of partition %v has position %v", want, p, e.Position)
		}
		s.events[p] = append(s.events[p], e.Position)
	}
	s.tries = append(s.tries, func() {
		again := s.apply(keys.Partition(p), command.Header{Kind: command.KindPublish}, body)
		for i := range n {
			if again.Published[i].Position != first.Published[i].Position {
				s.t.Fatalf("published at %v and again at %v", first.Published, again.Published)
			}
		}
	})
}

// split splits a range, unless one starts there already.
func (s *space) split() {
	key := keys.Partition(base.PartitionID{Topic: 7, Partition: base.Partition(s.rng.IntN(8))})
	if s.rng.IntN(2) == 0 {
		key = keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "k%02d", s.rng.IntN(40)))
	}
	if d := &s.owner(key).Descriptor; string(d.Span.Start) != string(key) {
		s.apply(key, command.Header{Kind: command.KindSplit},
			&command.Split{Key: key, Right: base.RangeID(len(s.ranges) + 2), ConfigEpoch: 1})
	}
}

// move moves a range to the node that holds another one, within a snapshot.
func (s *space) move() {
	p, to := s.ranges[s.rng.IntN(len(s.ranges))], s.ranges[s.rng.IntN(len(s.ranges))].e
	if p.e == to {
		return
	}
	r := p.Descriptor.Range
	from, err := New(p.e).ReadSnapshot(r)
	if err != nil {
		s.t.Fatal(err)
	}
	defer from.Close()
	installer := New(to).NewInstaller(r)
	for !installer.Complete() {
		f, err := from.Next()
		if err == nil {
			err = installer.Add(f)
		}
		if err != nil {
			s.t.Fatal(err)
		}
	}
	if err := installer.Install(from.State()); err != nil {
		s.t.Fatal(err)
	}
	b := p.e.NewBatch(true)
	if err := DestroyRange(b, r, p.Descriptor.Span); err != nil {
		s.t.Fatal(err)
	}
	s.commit(b)
	*p = *place(p.State, to)
}

// count begins to count the live bytes of a range of keys, or ends a count. Meanwhile, keys are
// written, and the range may split or move.
func (s *space) count() {
	if len(s.counts) > 3 {
		s.counts[0]()
		s.counts = s.counts[1:]
		return
	}
	p := s.owner(keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "k%02d", s.rng.IntN(40))))
	h, c, err := New(p.e).CountLive(p.Descriptor.Range, func() bool { return true })
	if err != nil {
		s.t.Fatal(err)
	}
	s.counts = append(s.counts, func() {
		if p.Descriptor.SpanEpoch == h.SpanEpoch { // else the range refuses it
			s.apply(p.Descriptor.Span.Start, h, c)
			s.counted++
		}
	})
}

// check compares everything with the model.
func (s *space) check() {
	s.t.Helper()
	found := 0
	for _, p := range s.ranges {
		if p.Descriptor.Topic != 0 {
			continue
		}
		res, err := mvcc.Range(p.e, p.Descriptor.Span, mvcc.RangeOptions{At: base.MaxTimestamp}, nil)
		if err != nil {
			s.t.Fatal(err)
		}
		size := int64(0)
		for _, kv := range res.KVs {
			size += int64(len(kv.Key) + len(kv.Value))
			_, name, err := keys.DecodeUser(kv.Key)
			if found++; err != nil || s.values[string(name)] != string(kv.Value) {
				s.t.Fatalf("%s is %s, not %s, %v", name, kv.Value, s.values[string(name)], err)
			}
		}
		if live, counted := p.LiveBytes(); counted && live != size {
			s.t.Fatalf("range %d counts %d live bytes and has %d", p.Descriptor.Range, live, size)
		}
	}
	if found != len(s.values) {
		s.t.Fatalf("there are %d keys, not %d", found, len(s.values))
	}
	for p, list := range s.events {
		e := s.owner(keys.Partition(p)).e
		for _, at := range list {
			if _, ok, err := timeline.ReadEvent(e, p, at); !ok || err != nil {
				s.t.Fatalf("partition %v has no event at %v: %v", p, at, err)
			}
		}
	}
}

// Keys and events match a reference model while their ranges split and are transferred by
// snapshots. A retried request takes effect once and receives the same response. For a long run,
// use -steps 1000000.
func TestRangesMatchModel(t *testing.T) {
	const atOnce = 5000
	for seed := range uint64(max(1, *steps/atOnce)) {
		s := newSpace(t, seed)
		for i := range atOnce {
			switch k := s.rng.IntN(100); {
			case k < 45:
				s.put()
			case k < 70:
				s.publish()
			case k < 96 && len(s.tries) > 0:
				s.tries[max(0, len(s.tries)-1-s.rng.IntN(50))]()
			case k < 97:
				s.split()
			case k < 98:
				s.count()
			default:
				s.move()
			}
			if i%500 == 499 {
				s.check()
			}
		}
		if s.counted == 0 {
			t.Fatal("no count of live bytes ended")
		}
	}
}
