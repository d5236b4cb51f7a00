package events_test

import (
	"bytes"
	"cmp"
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/mutation"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	seedFlag = flag.Uint64("seed", 0, "run the catalogue's suite with this seed alone")
	seeds    = flag.Int("seeds", 0, "run the catalogue's suite with so many seeds")
)

// verb is what a client asks of a name.
type verb uint8

const (
	create verb = iota // fails if the topic exists
	createIfAbsent
	remove
	look // describe or list: which topic bears the name
	join // a group: which topic bears the name
	publish
)

var verbs = [...]string{"create", "create if absent", "delete", "look", "join", "publish"}

// outcome is what it was told.
type outcome uint8

const (
	done    outcome = iota
	missing         // there is no such topic
	exists          // there is one already
	unknown         // it may or may not have been done
	refused         // surely not done, for another reason
)

// asked is one request: what a client asked, and what it was told.
type asked struct {
	verb    verb
	name    string
	outcome outcome
	id      base.TopicID // with done, but of remove and publish: the topic's
	created bool         // the topic is new
	payload string
	call    int64 // moments in the order of the run
	ret     int64
	err     error
}

func (a *asked) String() string {
	return fmt.Sprintf("%v %s: %v topic %d created %v payload %q [%d, %d] %v",
		verbs[a.verb], a.name,
		[...]string{"done", "missing", "exists", "unknown", "refused"}[a.outcome], a.id, a.created, a.payload, a.call,
		a.ret, a.err)
}

func outcomeOf(err error) outcome {
	switch fault.KindOf(err) {
	case 0:
		return done
	case fault.NotFound:
		return missing
	case fault.AlreadyExists:
		return exists
	case fault.UnknownOutcome:
		return unknown
	}
	return refused
}

// named is a name's state in the model: which topic bears it.
type named struct {
	id   base.TopicID // 0: none
	last base.TopicID // the highest that is known to have borne it: ids only rise
}

// somebodys is the id of a topic that nobody has been told yet.
const somebodys = ^base.TopicID(0)

// nameModel is the model of one name: every answer is that of one moment between question
// and answer.
var nameModel = porcupine.Model{
	Init:              func() any { return named{} },
	Step:              func(state, input, _ any) (bool, any) { return state.(named).step(input.(*asked)) },
	DescribeOperation: func(input, _ any) string { return input.(*asked).String() },
}

func (s named) step(a *asked) (bool, named) {
	if s.id == somebodys && a.id > s.last && !a.created {
		s = named{a.id, a.id}
	}
	switch {
	case a.outcome == missing:
		return s.id == 0, s
	case a.outcome == exists:
		return s.id != 0, s
	case a.verb == remove:
		return a.outcome == unknown || s.id != 0, named{0, s.last}
	case a.verb == publish:
		return s.id != 0, s
	case a.outcome == unknown:
		if s.id == 0 {
			s.id = somebodys
		}
		return true, s
	case a.verb == look || a.verb == join || s.id == a.id:
		return s.id == a.id && !a.created, s
	}
	return s.id == 0 && a.id > s.last && a.created, named{a.id, a.id}
}

// suite is one run: clients at every node, and a nemesis.
type suite struct {
	w     *world
	t     *testing.T
	seed  uint64
	began time.Time

	mu      sync.Mutex
	wrong   []string // what showed at once
	cuts    int      // ranges that were split
	unheard int      // of them, without placement
	moment  int64
	history []*asked
	faults  map[base.NodeID]bool      // under way
	calm    map[base.NodeID]time.Time // since when none is
}

const (
	suiteNodes   = 5 // the system range is on the first three
	suiteTime    = 60 * time.Second
	suiteClients = 6
	// deletesUntil is when topics cease to be deleted, so that some grow old.
	deletesUntil = 45 * time.Second
	patience     = 9 * time.Second // of a request
	// slowest is how long a request of the catalogue may take while the system range is well:
	// a change is answered after 5 s whatever the nodes of its topic do.
	slowest = 6500 * time.Millisecond
)

// The history of each topic name must be linearizable while nodes freeze, crash and restart. A
// gateway that cannot look up a name must report that failure, and not that the topic does not
// exist.
func TestCatalogueUnderFaults(t *testing.T) {
	tier.Slow(t)
	list := []uint64{*seedFlag}
	if *seedFlag == 0 {
		list = nil
		for i := range cmp.Or(*seeds, tier.Size(t, 1, 3)) {
			list = append(list, uint64(i+1))
		}
	}
	for _, seed := range list {
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			for _, problem := range runSuite(t, seed) {
				t.Error(problem)
			}
			if t.Failed() { // the seed fixes the plan, but not the order of goroutines
				t.Logf("replay: go test ./internal/route/events -run UnderFaults -seed %d -protocol %s -count 20",
					seed, *protocol)
			}
		})
	}
}

// runSuite returns what went wrong.
func runSuite(t *testing.T, seed uint64) (problems []string) {
	s := &suite{seed: seed, faults: make(map[base.NodeID]bool), calm: make(map[base.NodeID]time.Time)}
	inWorld(t, suiteNodes, seed, func(t *testing.T, w *world) {
		s.t, s.w, s.began = t, w, time.Now()
		var work sync.WaitGroup
		for i := range suiteClients {
			work.Go(func() { s.client(rand.New(rand.NewPCG(seed, uint64(100+i))), i) })
		}
		for i := range 10 {
			work.Go(func() { s.early(i) })
		}
		work.Go(func() { s.nemesis(rand.New(rand.NewPCG(seed, 2))) })
		work.Go(func() { s.splits(rand.New(rand.NewPCG(seed, 3))) })
		work.Go(s.covers)
		work.Wait()
		if problems = s.wrong; len(problems) > 0 { // such a cluster may never be well again
			return
		}
		w.well()
		s.lookAround()
		problems = append(s.wrong, s.problems()...)
	})
	t.Log(s.tally())
	return append(problems, s.judge()...)
}

// early asks for the nodes, and for a topic, while the cluster forms.
func (s *suite) early(i int) {
	<-time.After(time.Duration(i) * 150 * time.Millisecond)
	m := s.w.at(base.NodeID(1 + i%suiteNodes))
	if m == nil {
		return
	}
	reply, err := m.router.CallPlacement(s.t.Context(), &wire.PlacementRequest{Reports: true})
	if err == nil && len(reply.Reports) != suiteNodes {
		s.mu.Lock()
		s.wrong = append(s.wrong, fmt.Sprintf("node %d is told of %d nodes", m.node.id, len(reply.Reports)))
		s.mu.Unlock()
	}
	_, _ = m.createTopic(s.t.Context(), wire.CreateTopic{Name: fmt.Sprintf("early %d", i), Partitions: 1})
}

// splits cuts ranges of keys and of topics, through any node. Like a router it may repeat a
// request, and that may come late: the range was split elsewhere since, or its topic deleted.
func (s *suite) splits(r *rand.Rand) {
	var asked []*wire.Split
	for time.Since(s.began) < suiteTime {
		<-time.After(time.Duration(r.Int64N(int64(2 * time.Second))))
		m := s.w.at(base.NodeID(1 + r.IntN(suiteNodes)))
		if m == nil {
			continue
		}
		ctx, cancel := context.WithTimeout(context.Background(), patience)
		ranges, err := m.router.Ranges(ctx, catalogue.RangesSpan(), 0)
		if err == nil {
			d := ranges[r.IntN(len(ranges))]
			key := keys.User(base.DefaultKeyspace, []byte{byte(r.IntN(256))})
			if d.Topic != 0 {
				key = keys.Partition(base.PartitionID{
					Topic: d.Topic, Partition: base.Partition(r.IntN(4 * suiteNodes)),
				})
			}
			if r.IntN(3) == 0 {
				key = d.Span.Start // which is refused, and must be later too
			}
			asked = append(asked, &wire.Split{Key: key, SpanEpoch: d.SpanEpoch})
			_, err = m.router.CallPlacement(ctx, &wire.PlacementRequest{Split: asked[len(asked)-1]})
			if r.IntN(2) == 0 {
				_, _ = m.router.CallPlacement(ctx,
					&wire.PlacementRequest{Split: asked[len(asked)-1-r.IntN(min(5, len(asked)))]})
			}
		}
		cancel()
		if err == nil {
			s.mu.Lock()
			s.cuts++
			s.mu.Unlock()
		}
	}
}

// split cuts a topic at its orderer where the clients publish. Placement hears of that late, as if
// it had missed the answer.
func (s *suite) split(topic *catalogue.Topic) {
	key := keys.Partition(base.PartitionID{
		Topic: topic.ID, Partition: events.PartitionOf(&event("")[0], topic.Partitions, 0),
	})
	for _, n := range s.w.nodes {
		m := s.w.at(n.id)
		if m == nil {
			continue
		}
		for _, v := range m.store.Replicas() {
			d := v.Descriptor
			if !v.Serving || !d.Span.ContainsKey(key) || bytes.Equal(d.Span.Start, key) {
				continue
			}
			s.mu.Lock()
			s.unheard++
			right := base.RangeID(1<<20 + s.unheard) // placement gives no such ids
			s.mu.Unlock()
			env, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: d.SpanEpoch},
				&command.Split{Key: key, Right: right, ConfigEpoch: d.ConfigEpoch})
			if err != nil {
				s.t.Error(err)
				return
			}
			done := make(chan bool, 1)
			m.store.Propose(0, d.Range, env, m.store.Clock().Mono().Add(time.Second), func(command.Result, error) {
				done <- true
			})
			select {
			case <-done:
			case <-time.After(2 * time.Second): // the node is gone
			}
			return
		}
	}
}

// covers looks again and again whether the catalogue's ranges cover every keyspace and every topic
// exactly once.
func (s *suite) covers() {
	for time.Since(s.began) < suiteTime {
		<-time.After(100 * time.Millisecond)
		m := s.w.at(base.NodeID(1 + time.Now().UnixMilli()/100%suiteNodes))
		if m == nil {
			continue
		}
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		ranges, err := m.router.Ranges(ctx, catalogue.RangesSpan(), 0)
		cancel()
		if err != nil {
			continue
		}
		if hole := uncovered(ranges); hole != "" {
			s.mu.Lock()
			s.wrong = append(s.wrong, fmt.Sprintf("at %v the ranges do not cover every key once: %s",
				time.Since(s.began), hole))
			s.mu.Unlock()
			return
		}
	}
}

// uncovered says where ranges leave a hole or overlap.
func uncovered(ranges []base.RangeDescriptor) string {
	var last base.RangeDescriptor
	at := keys.KeyspaceSpan(base.SystemKeyspace).Start
	for _, d := range ranges {
		if d.Topic != last.Topic {
			if last.Topic == 0 && !bytes.Equal(at, keys.KeyspaceSpan(base.DefaultKeyspace).End) {
				return fmt.Sprintf("%+v is the last range of keys", last)
			}
			at = keys.PartitionSpan(d.Topic, 0, 1).Start
		}
		if !bytes.Equal(d.Span.Start, at) {
			return fmt.Sprintf("%+v follows %+v", d, last)
		}
		last, at = d, d.Span.End
	}
	return ""
}

// judge holds the history of each name against the model.
func (s *suite) judge() (problems []string) {
	names := make(map[string][]porcupine.Operation)
	for i, a := range s.history {
		if a.outcome == refused || a.outcome == unknown && a.verb >= look {
			continue
		}
		op := porcupine.Operation{ClientId: i, Input: a, Call: a.call, Return: a.ret}
		if a.outcome == unknown {
			op.Return = 1 << 62
		}
		names[a.name] = append(names[a.name], op)
	}
	for name, ops := range names {
		if result, info := porcupine.CheckOperationsVerbose(nameModel, ops, time.Minute); result != porcupine.Ok {
			problems = append(problems, fmt.Sprintf("the history of name %s is not linearizable: %v, after%s",
				name, result, longest(info, ops)))
		}
	}
	return problems
}

// tally says how often each outcome was met.
func (s *suite) tally() string {
	var b strings.Builder
	for v, name := range verbs {
		var n [refused + 1]int
		for _, a := range s.history {
			if a.verb == verb(v) {
				n[a.outcome]++
			}
		}
		fmt.Fprintf(&b, "%s: %d done, %d missing, %d exists, %d unknown, %d refused; ",
			name, n[done], n[missing], n[exists], n[unknown], n[refused])
	}
	fmt.Fprintf(&b, "%d splits, and %d of which placement heard late", s.cuts, s.unheard)
	return b.String()
}

// begin notes a request; the returned function notes its answer.
func (s *suite) begin(m *member, v verb, name, payload string) func(id base.TopicID, created bool, err error) {
	a := &asked{verb: v, name: name, payload: payload, outcome: unknown}
	s.mu.Lock()
	s.moment++
	a.call = s.moment
	s.history = append(s.history, a)
	s.mu.Unlock()
	called := time.Now()
	return func(id base.TopicID, created bool, err error) {
		lived := s.w.at(m.node.id) == m
		s.mu.Lock()
		defer s.mu.Unlock()
		s.moment++
		a.ret, a.err = s.moment, err
		if !lived { // nobody heard its answer
			return
		}
		a.outcome, a.id, a.created = outcomeOf(err), id, created
		if took := time.Since(called); v < join && took > slowest &&
			s.calmSince(called.Add(-5*time.Second), m.node.id) {
			s.wrong = append(s.wrong, fmt.Sprintf("at %v a request took %v at node %d: %v",
				time.Since(s.began), took, m.node.id, a))
		}
	}
}

// calmSince says that neither a node nor the system range has suffered since then. Called
// with mu held.
func (s *suite) calmSince(at time.Time, id base.NodeID) bool {
	for _, n := range []base.NodeID{1, 2, 3, id} {
		if s.faults[n] || s.calm[n].After(at) {
			return false
		}
	}
	return at.After(s.began)
}

func (s *suite) client(r *rand.Rand, number int) {
	names := []string{"a", "b", "c"}
	for n := 0; time.Since(s.began) < suiteTime; n++ {
		<-time.After(time.Duration(r.Int64N(int64(250 * time.Millisecond))))
		m := s.w.at(base.NodeID(1 + r.IntN(suiteNodes)))
		if m == nil {
			continue
		}
		s.ask(r, m, names[r.IntN(len(names))], fmt.Sprintf("%d/%d", number, n))
	}
}

// ask makes one request, as chance has it.
func (s *suite) ask(r *rand.Rand, m *member, name, payload string) {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	// a range has up to four, and can be split
	req := wire.CreateTopic{Name: name, Partitions: uint32(1 + r.IntN(4*suiteNodes))}
	switch n := r.IntN(100); {
	case n < 40:
		end := s.begin(m, publish, name, payload)
		end(0, false, m.publish(ctx, name, payload))
	case n < 55:
		end := s.begin(m, look, name, "")
		topic, err := m.events.Topic(ctx, name)
		end(topic.ID, false, err)
	case n < 60:
		end := s.begin(m, look, name, "")
		list, err := m.events.Topics(ctx)
		i := slices.IndexFunc(list, func(t catalogue.Topic) bool { return t.Name == name })
		switch {
		case err != nil:
			end(0, false, err)
		case i < 0:
			end(0, false, catalogue.UnknownTopic(name))
		default:
			end(list[i].ID, false, nil)
		}
	case n < 70:
		end := s.begin(m, join, name, "")
		sub, err := m.events.Subscribe(ctx, name, "g", earliest, anyone)
		if err != nil {
			end(0, false, err)
			return
		}
		end(sub.Topic().ID, false, nil)
		sub.Close()
	case n < 90:
		v := create
		if req.IfNotExists = r.IntN(2) == 0; req.IfNotExists {
			v = createIfAbsent
		}
		end := s.begin(m, v, name, "")
		reply, err := m.createTopic(ctx, req)
		if err != nil {
			end(0, false, err)
			return
		}
		end(reply.Topic.ID, reply.Created, nil)
	case time.Since(s.began) < deletesUntil:
		if topic, err := m.events.Topic(ctx, name); err == nil && r.IntN(2) == 0 {
			s.split(&topic)
		}
		end := s.begin(m, remove, name, "")
		end(0, false, m.events.DeleteTopic(ctx, name))
	}
}

// nemesis freezes and kills nodes. At most one of those that hold the system range suffers
// at a time.
func (s *suite) nemesis(r *rand.Rand) {
	for time.Since(s.began) < suiteTime {
		<-time.After(time.Duration(r.Int64N(int64(3 * time.Second))))
		victims := []base.NodeID{base.NodeID(1 + r.IntN(suiteNodes))}
		if r.IntN(3) == 0 {
			victims = []base.NodeID{4, 5}
		}
		long := time.Duration(r.Int64N(int64(10 * time.Second)))
		s.suffer(victims, true)
		if kill := r.IntN(2) == 0; kill {
			for _, v := range victims {
				s.w.nodes[v-1].kill()
			}
		} else {
			for _, v := range victims {
				s.w.freeze(v)
			}
		}
		<-time.After(long)
		for _, v := range victims {
			s.w.thaw(v)
			s.w.nodes[v-1].start()
		}
		s.suffer(victims, false)
	}
}

func (s *suite) suffer(victims []base.NodeID, on bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, v := range victims {
		s.faults[v], s.calm[v] = on, time.Now()
	}
}

// lookAround has every node asked for every name once more, in peace.
func (s *suite) lookAround() {
	for _, n := range s.w.nodes {
		for _, name := range []string{"a", "b", "c"} {
			m := s.w.at(n.id)
			payload := fmt.Sprintf("last of %d", n.id)
			end := s.begin(m, publish, name, payload)
			end(0, false, m.publish(s.t.Context(), name, payload))
			end = s.begin(m, look, name, "")
			topic, err := m.events.Topic(s.t.Context(), name)
			end(topic.ID, false, err)
		}
	}
}

// problems looks at what is left: groups belong to topics that exist, every range has all
// the replicas that its topic aims at, and each topic has the events that were published to
// it for certain, and none that surely was not.
func (s *suite) problems() (list []string) {
	m := s.w.at(1)
	topics, err := m.events.Topics(s.t.Context())
	if err != nil {
		return []string{err.Error()}
	}
	now := make(map[base.TopicID]string)
	for _, t := range topics {
		now[t.ID] = t.Name
	}
	for id := base.TopicID(1); id < 1000; id++ {
		reply, err := m.router.Read(s.t.Context(),
			wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: catalogue.GroupsSpan(id)}}})
		if err != nil {
			return append(list, err.Error())
		}
		if n := len(reply.Results[0].KVs); n > 0 && now[id] == "" {
			list = append(list, fmt.Sprintf("%d groups belong to topic %d, which does not exist", n, id))
		}
	}
	ranges, err := m.router.Ranges(s.t.Context(), catalogue.RangesSpan(), 0)
	if err != nil {
		return append(list, err.Error())
	}
	for _, d := range ranges {
		if d.Topic != 0 && now[d.Topic] == "" {
			list = append(list, fmt.Sprintf("range %d belongs to topic %d, which does not exist", d.Range, d.Topic))
		}
		if n := len(d.Replicas); n < 3 { // there may be more: placement may have begun to move one
			list = append(list, fmt.Sprintf("range %d has %d replicas", d.Range, n))
		}
	}
	for _, t := range topics {
		list = append(list, s.lost(&t, m.read(s.t, t.Name))...)
	}
	return list
}

// lost compares what a topic has with what was published to it.
func (s *suite) lost(t *catalogue.Topic, has map[string]bool) (list []string) {
	known := int64(1 << 62) // from when on it existed for certain
	for _, a := range s.history {
		if a.name == t.Name && a.id == t.ID {
			known = min(known, a.ret)
		}
	}
	for _, a := range s.history {
		switch {
		case a.verb != publish || a.name != t.Name:
		case a.outcome == done && a.call > known && !has[a.payload]:
			list = append(list, fmt.Sprintf("topic %d lost an event: %v", t.ID, a))
		case (a.outcome == refused || a.outcome == missing) && has[a.payload]:
			list = append(list, fmt.Sprintf("topic %d has an event that was not published: %v", t.ID, a))
		}
	}
	return list
}

// longest shows the end of the longest part of a history that has an order, and what comes
// after it.
func longest(info porcupine.LinearizationInfo, ops []porcupine.Operation) string {
	var best []porcupine.Operation
	for _, part := range info.PartialLinearizationsOperations()[0] {
		if len(part) > len(best) {
			best = part
		}
	}
	var b strings.Builder
	for _, op := range best[max(0, len(best)-10):] {
		fmt.Fprintf(&b, "\n\t%v", op.Input.(*asked))
	}
	b.WriteString("\nno order has next")
	left := 0
	for _, op := range ops {
		in := func(o porcupine.Operation) bool { return o.Input == op.Input }
		if !slices.ContainsFunc(best, in) && left < 5 {
			left++
			fmt.Fprintf(&b, "\n\t%v", op.Input.(*asked))
		}
	}
	return b.String()
}

// The suite detects injected bugs that the product has had or could have.
func TestCatalogueMutationsAreDetected(t *testing.T) {
	if !mutation.Built {
		t.Skip(mutation.NotBuilt)
	}
	defer mutation.Set()
	for _, x := range []struct {
		bug    mutation.Bug
		name   string
		caught string
	}{
		{mutation.TopicsFromMemory, "topics from memory", "not linearizable"},
		{mutation.TopicsUncorrected, "topics uncorrected", "not linearizable"},
		{mutation.CatalogueHeld, "catalogue held", "a request took"},
		{mutation.DeleteUnsealed, "delete unsealed", "not linearizable"},
		{mutation.DeleteByRecords, "delete by records", "not linearizable"},
		{mutation.CatalogueUnwritten, "catalogue unwritten", "is told of 0 nodes"},
		{mutation.CatalogueHole, "catalogue hole", "do not cover every key once"},
	} {
		t.Run(x.name, func(t *testing.T) {
			mutation.Set(x.bug)
			for seed := uint64(1); seed <= 20; seed++ {
				for _, p := range runSuite(t, seed) {
					if strings.Contains(p, x.caught) {
						t.Logf("found with seed %d: %s", seed, p)
						return
					}
				}
			}
			t.Error("not found with 20 seeds")
		})
	}
}

// earliest is a new group that gets everything.
var earliest = events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}}
