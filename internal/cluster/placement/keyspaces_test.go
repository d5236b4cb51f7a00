package placement

import (
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestKeyspaces(t *testing.T) {
	p := lead(t)
	create := func(req wire.CreateKeyspace) (*wire.PlacementReply, error) {
		req.Protocol = base.ProtocolRaft
		return p.do(&wire.PlacementRequest{CreateKeyspace: &req})
	}
	made, err := create(wire.CreateKeyspace{Name: "k", Cuts: [][]byte{[]byte("g"), []byte("p")}})
	if err != nil || !made.Created ||
		*made.Keyspace != (catalogue.Keyspace{
			ID: 3, Name: "k", Protocol: base.ProtocolRaft, SplitBytes: catalogue.DefaultSplitBytes,
			History: catalogue.HistoryAuto,
		}) {
		t.Fatalf("%+v, %v", made, err)
	}
	for id := base.RangeID(3); id <= 5; id++ {
		if d := p.serving(t, id).Descriptor; d.Keyspace != 3 {
			t.Errorf("range %d belongs to keyspace %d", id, d.Keyspace)
		}
	}
	if again, err := create(wire.CreateKeyspace{Name: "k", IfNotExists: true}); err != nil ||
		again.Created || again.Keyspace.ID != 3 {
		t.Errorf("if it does not exist: %+v, %v", again, err)
	}
	small, never := uint64(8<<20), uint64(0)
	one, two, three := 1, 2, 3
	altered, err := p.do(&wire.PlacementRequest{
		AlterKeyspace: &wire.AlterKeyspace{Name: "k", Replicas: &one, SplitBytes: &small},
	})
	if err != nil || altered.Keyspace.Replicas != 1 || altered.Keyspace.SplitBytes != small {
		t.Errorf("%+v, %v", altered, err)
	}
	for what, x := range map[string]struct {
		ask  wire.PlacementRequest
		kind fault.Kind
	}{
		"create again": {wire.PlacementRequest{
			CreateKeyspace: &wire.CreateKeyspace{Protocol: base.ProtocolRaft, Name: "k"},
		}, fault.AlreadyExists},
		"create default": {wire.PlacementRequest{
			CreateKeyspace: &wire.CreateKeyspace{Protocol: base.ProtocolRaft, Name: "default"},
		}, fault.AlreadyExists},
		"no name": {wire.PlacementRequest{CreateKeyspace: &wire.CreateKeyspace{}}, fault.Invalid},
		"two replicas": {wire.PlacementRequest{
			CreateKeyspace: &wire.CreateKeyspace{Protocol: base.ProtocolRaft, Name: "x", Replicas: 2},
		}, fault.Invalid},
		"too few nodes": {wire.PlacementRequest{
			CreateKeyspace: &wire.CreateKeyspace{Protocol: base.ProtocolRaft, Name: "x", Replicas: 3},
		}, fault.Invalid},
		"cuts upside down": {wire.PlacementRequest{
			CreateKeyspace: &wire.CreateKeyspace{Protocol: base.ProtocolRaft, Name: "x", Cuts: [][]byte{{2}, {1}}},
		}, fault.Invalid},
		"too few nodes to alter": {wire.PlacementRequest{
			AlterKeyspace: &wire.AlterKeyspace{Name: "k", Replicas: &three},
		}, fault.Invalid},
		"two replicas later": {wire.PlacementRequest{
			AlterKeyspace: &wire.AlterKeyspace{Name: "k", Replicas: &two},
		}, fault.Invalid},
		"ten in a chain": {wire.PlacementRequest{
			CreateKeyspace: &wire.CreateKeyspace{Protocol: base.ProtocolChain, Name: "x", Replicas: 10},
		}, fault.Invalid},
		"alter what does not exist": {wire.PlacementRequest{AlterKeyspace: &wire.AlterKeyspace{Name: "x"}},
			fault.NotFound},
		"alter system": {wire.PlacementRequest{
			AlterKeyspace: &wire.AlterKeyspace{Name: "system", SplitBytes: &small},
		}, fault.Invalid},
		"default splits by itself": {wire.PlacementRequest{
			AlterKeyspace: &wire.AlterKeyspace{Name: "default", SplitBytes: &small},
		}, 0},
		"default splits never": {wire.PlacementRequest{
			AlterKeyspace: &wire.AlterKeyspace{Name: "default", SplitBytes: &never},
		}, 0},
		"delete default": {wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: "default"}},
			fault.Invalid},
		"delete system": {wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: "system"}},
			fault.Invalid},
		"delete what does not exist": {wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: "x"}},
			fault.NotFound},
	} {
		if _, err := p.do(&x.ask); fault.KindOf(err) != x.kind || err != nil && fault.As(err).Remedy == "" {
			t.Errorf("%s: %v", what, err)
		}
	}
	if _, err := p.do(&wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: "k"}}); err != nil {
		t.Fatal(err)
	}
	for id := base.RangeID(3); id <= 5; id++ {
		if p.opts.Store.Replica(id) != nil {
			t.Errorf("range %d is left", id)
		}
	}
	if made, err = create(wire.CreateKeyspace{Name: "k"}); err != nil || made.Keyspace.ID != 6 {
		t.Errorf("made anew, it has an old id: %+v, %v", made, err)
	}
}

// Nodes cache keyspace names. Once a deletion returns, no node resolves the name to the deleted
// keyspace.
func TestDeletedNamesAreForgotten(t *testing.T) {
	p := lead(t)
	if _, err := p.do(&wire.PlacementRequest{
		CreateKeyspace: &wire.CreateKeyspace{Protocol: base.ProtocolRaft, Name: "k"},
	}); err != nil {
		t.Fatal(err)
	}
	report := func() (gone bool) {
		return in(p, func() bool {
			node, gone := p.term.view.Nodes[1], p.term.view.Catalogue.Keyspace(3) == nil
			if node.LastHeard = p.now; !gone {
				node.CatalogueAsOf = p.term.asOf
			}
			return gone
		})
	}
	report()
	answered := make(chan error, 1)
	deleted := p.doFor(20*time.Second, &wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: "k"}})
	go func() { _, err := deleted(); answered <- err }()
	poll.True(t, "a catalogue without the keyspace", report)
	select {
	case err := <-answered:
		t.Fatalf("it was answered before node 1 knew: %v", err)
	case <-time.After(100 * time.Millisecond):
	}
	p.beat(1)
	if err := <-answered; err != nil {
		t.Error(err)
	}
}

func TestTopicPolicy(t *testing.T) {
	p := lead(t)
	if _, err := p.do(&wire.PlacementRequest{CreateTopic: &wire.CreateTopic{Name: "t", Partitions: 1}}); err != nil {
		t.Fatal(err)
	}
	for replicas, kind := range map[int]fault.Kind{0: 0, 1: 0, 2: fault.Invalid} {
		reply, err := p.do(&wire.PlacementRequest{AlterTopic: &wire.AlterTopic{Name: "t", Replicas: &replicas}})
		if fault.KindOf(err) != kind || err == nil && reply.Topic.Replicas != replicas {
			t.Errorf("%d replicas: %+v, %v", replicas, reply, err)
		}
	}
	if _, err := p.do(&wire.PlacementRequest{AlterTopic: &wire.AlterTopic{Name: "x"}}); fault.KindOf(
		err) != fault.NotFound {
		t.Error(err)
	}
	for what, req := range map[string]*wire.AlterTopic{
		"an unknown protocol":          {Name: "t", Protocol: 9},
		"more replicas than in chains": {Name: "t", Protocol: base.ProtocolChain, Replicas: new(base.MaxChain + 1)},
	} {
		if _, err := p.do(&wire.PlacementRequest{AlterTopic: req}); fault.KindOf(err) != fault.Invalid ||
			!strings.Contains(err.Error(), "a topic") {
			t.Errorf("%s: %v", what, err)
		}
	}
}

// After a change, a topic's limits count as not applied until a request confirms that all ranges
// have that version. If the ranges have no limits at all yet, a further change preserves that
// state.
func TestTopicLimits(t *testing.T) {
	p := lead(t)
	made, err := p.do(&wire.PlacementRequest{
		CreateTopic: &wire.CreateTopic{Name: "t", Partitions: 1, Limits: base.TopicPolicy{KeyIndex: true}},
	})
	if err != nil || made.Topic.Known != catalogue.LimitsUnknown || made.Topic.Limits.Version != 1 {
		t.Fatalf("%+v, %v", made, err)
	}
	alter := func(change wire.LimitsChange) (*wire.PlacementReply, error) {
		return p.do(&wire.PlacementRequest{AlterTopic: &wire.AlterTopic{Name: "t", LimitsChange: change}})
	}
	altered, err := alter(wire.LimitsChange{MaxEventBytes: new(uint64(9))})
	if want := (base.TopicPolicy{Version: 2, MaxEventBytes: 9, KeyIndex: true}); err != nil ||
		altered.Topic.Limits != want || altered.Topic.Known != catalogue.LimitsUnknown {
		t.Fatalf("%+v, %v", altered, err)
	}
	for version, known := range []catalogue.Knowledge{1: catalogue.LimitsUnknown, 2: catalogue.LimitsKnown} {
		ready := catalogue.Topic{ID: made.Topic.ID, Name: "t", Limits: base.TopicPolicy{Version: uint64(version)}}
		if version == 0 {
			ready.ID++
		}
		r, err := p.do(&wire.PlacementRequest{TopicReady: &ready})
		if version == 0 && fault.KindOf(err) != fault.NotFound ||
			version > 0 && (err != nil || r.Topic.Known != known) {
			t.Errorf("version %d: %+v, %v", version, r, err)
		}
	}
	if same, err := alter(wire.LimitsChange{MaxEventBytes: new(uint64(9))}); err != nil ||
		same.Topic.Known != catalogue.LimitsKnown {
		t.Errorf("nothing changed: %+v, %v", same, err)
	}
	if again, err := alter(wire.LimitsChange{MaxEventBytes: new(uint64(8))}); err != nil ||
		again.Topic.Known != catalogue.LimitsOutdated {
		t.Errorf("changed again: %+v, %v", again, err)
	}
	if _, err := alter(wire.LimitsChange{DedupWindowMS: new(int64(catalogue.MaxDedupWindowMS + 1))}); fault.KindOf(
		err) != fault.Invalid {
		t.Errorf("a window of more than a year: %v", err)
	}
}

// A keyspace's history policy changes only while no GC threshold is being raised under the old
// policy.
func TestHistoryChangeWaitsForGCThresholdUpdate(t *testing.T) {
	p := lead(t)
	raising := func(is bool) {
		in(p, func() bool {
			p.term.histories.raising = map[base.RangeID]bool{}
			if is {
				p.term.histories.raising[2] = true // the range of the default keyspace
			}
			return true
		})
	}
	history := func() catalogue.History {
		return in(p, func() catalogue.History { return p.term.view.Catalogue.Keyspace(base.DefaultKeyspace).History })
	}
	raising(true)
	req := &wire.PlacementRequest{
		AlterKeyspace: &wire.AlterKeyspace{Name: "default", History: new(catalogue.MinHistory)},
	}
	altered := p.doFor(20*time.Second, req)
	// Requests are taken in order, so the first has been looked at once the second is answered.
	if _, err := p.do(&wire.PlacementRequest{AlterKeyspace: &wire.AlterKeyspace{Name: "default"}}); err != nil ||
		history() != catalogue.HistoryForever {
		t.Fatalf("it has the history %d: %v", history(), err)
	}
	raising(false)
	if _, err := altered(); err != nil || history() != catalogue.MinHistory {
		t.Errorf("it has the history %d: %v", history(), err)
	}
	// An order of an earlier leader of placement may arrive at any time. So a longer history does
	// not promise what that one allowed to go.
	before := p.opts.Store.Timestamps().OracleTime()
	longer, err := p.do(&wire.PlacementRequest{
		AlterKeyspace: &wire.AlterKeyspace{Name: "default", History: new(catalogue.HistoryForever)},
	})
	since := in(p, func() int64 { return p.term.view.Catalogue.Keyspace(base.DefaultKeyspace).SinceMS })
	if err != nil || since < before-int64(catalogue.MinHistory) {
		t.Errorf("%+v is complete since %d, %v; an order may raise the horizon to %d",
			longer, since, err, before-int64(catalogue.MinHistory))
	}
}
