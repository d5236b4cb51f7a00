package placement

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// An oversized range is split until each part is small enough or holds only one partition. An
// oversized partition is reported as a problem.
func TestRangesSplitBySize(t *testing.T) {
	t.Parallel()
	p := lead(t)
	in(p, func() bool {
		p.term.view.Split = 40_000
		return true
	})
	report := reports(t, p)
	if _, err := p.do(&wire.PlacementRequest{CreateTopic: &wire.CreateTopic{Name: "t", Partitions: 4}}); err != nil {
		t.Fatal(err)
	}
	partition := func(n base.Partition) base.PartitionID { return base.PartitionID{Topic: 1, Partition: n} }
	publish := &timeline.Publish{}
	for n, bytes := range []int{1000, 1000, 30_000, 50_000} {
		publish.Batches = append(publish.Batches, timeline.Batch{
			Partition: partition(base.Partition(n)),
			Events:    []timeline.NewEvent{{DueMS: 1 << 44, Payload: make([]byte, bytes)}},
		})
	}
	env, err := command.Encode(command.Header{Kind: command.KindPublish, SpanEpoch: 1}, publish)
	if err != nil {
		t.Fatal(err)
	}
	published := make(chan error, 1)
	p.opts.Store.Propose(0, 3, env, p.opts.Store.Clock().Mono().Add(10*time.Second),
		func(res command.Result, err error) {
			if err == nil && res.Rejection != nil {
				err = res.Rejection
			}
			published <- err
		})
	if err := <-published; err != nil {
		t.Fatal(err)
	}
	poll.True(t, "a partition that can't be split", func() bool {
		report()
		reply, err := p.do(&wire.PlacementRequest{Problems: true})
		return err == nil && len(reply.Problems) == 1 &&
			strings.Contains(reply.Problems[0].Text, "belong to one partition")
	})
	reply, err := p.do(&wire.PlacementRequest{Problems: true})
	if err != nil || !slices.Equal(reply.Problems[0].Ranges, []base.RangeID{4}) {
		t.Errorf("the problem does not name its range in a field: %+v, %v", reply, err)
	}
	if small, large := p.owner(keys.Partition(partition(2))), p.owner(keys.Partition(partition(3))); small.Range != 3 ||
		large.Range != 4 {
		t.Errorf("partitions 2 and 3 are in ranges %d and %d", small.Range, large.Range)
	}
	if n := in(p, func() int { return len(p.term.view.Catalogue.Ranges.All()) }); n != 4 {
		t.Errorf("there are %d ranges, not 4", n)
	}
}

// If the `default` keyspace is not split automatically, as in clusters from an earlier version, its
// growth is reported as a problem.
func TestOversizedDefaultKeyspaceIsReported(t *testing.T) {
	p := lead(t)
	poll.True(t, "the level of this version", func() bool {
		return p.opts.Store.Replica(base.SystemRange).Level == command.Level
	})
	report := reports(t, p)
	named := func() bool {
		report()
		in(p, func() bool {
			r := p.replicas(1)
			r[1].Bytes = 300 << 20 // of the default keyspace's range
			p.term.view.Report(1, false, r, nil)
			return true
		})
		reply, err := p.do(&wire.PlacementRequest{Problems: true})
		return err == nil && len(reply.Problems) == 1 &&
			strings.Contains(reply.Problems[0].Text, "keyspace default has 300 MiB")
	}
	if named() {
		t.Error("it is named although it splits by itself")
	}
	if _, err := p.do(&wire.PlacementRequest{
		AlterKeyspace: &wire.AlterKeyspace{Name: "default", SplitBytes: new(uint64)},
	}); err != nil {
		t.Fatal(err)
	}
	if !named() {
		t.Error("it is not named")
	}
}
