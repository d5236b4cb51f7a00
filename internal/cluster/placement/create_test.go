package placement

import (
	"bytes"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A heartbeat response can make a node create the replica just before placement's own call arrives.
func TestCreateTopicRetriesBusyNodeWithoutWarning(t *testing.T) {
	p := found(t, nowhere{})
	var warnings bytes.Buffer // only placement's goroutine uses it
	p.opts.Logger = slog.New(slog.NewTextHandler(&warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))
	var calls atomic.Int32
	p.opts.Peers.Handle(wire.MethodReplicaCreate, func(_ base.NodeID, c *wire.Call, done rpc.Done) {
		var m wire.ReplicaCreate
		err := wire.Decode(c.Body, &m)
		switch {
		case err != nil:
		case calls.Add(1) == 1:
			if err = p.opts.Store.CreateReplica(m.Descriptor, m.AsOf); err == nil {
				err = fault.New(fault.Busy, "range %d is being changed on this node", c.Range)
			}
		case m.Campaign:
			err = p.opts.Store.Post(c.Range, replica.Campaign{})
		}
		done(nil, err)
	})
	p.Start()
	t.Cleanup(p.Close)
	poll.True(t, "a leader that knows the catalogue", func() bool {
		return in(p, func() bool { return p.term != nil && p.term.ready })
	})
	p.beat(1)
	if _, err := p.do(&wire.PlacementRequest{
		CreateTopic: &wire.CreateTopic{Name: "first", Partitions: 1},
	}); err != nil {
		t.Fatal(err)
	}
	if text := in(p, warnings.String); text != "" {
		t.Errorf("placement logged %s", text)
	}
}

// A large keyspace is created a few ranges at a time, and does not hold back a small topic.
func TestCreationIsPaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := &swallow{}
		p := leadOver(t, net)
		stuck(t, p, time.Second) // adds two nodes that never respond, and three ranges
		large := &wire.CreateKeyspace{Name: "large", Replicas: 3, Protocol: base.ProtocolRaft}
		for i := range 2*maxCreating - 1 {
			large.Cuts = append(large.Cuts, []byte{byte(i + 1)})
		}
		started := func() int {
			synctest.Wait()
			ranges := map[base.RangeID]bool{}
			for _, s := range net.calls(wire.MethodReplicaCreate) {
				ranges[s.call.Range] = true
			}
			return len(ranges) - 3
		}
		ended := p.doFor(time.Second, &wire.PlacementRequest{CreateKeyspace: large})
		time.Sleep(100 * time.Millisecond)
		if n := started(); n != maxCreating/2 {
			t.Errorf("placement has started %d ranges, want half of its limit of %d", n, maxCreating)
		}
		if _, err := p.do(&wire.PlacementRequest{
			CreateTopic: &wire.CreateTopic{Name: "small", Partitions: 1, Replicas: 3},
		}); err != nil {
			t.Fatal(err)
		}
		if n := in(p, func() int { return len(p.term.view.Queued) }); n == 0 || started() != 2*maxCreating+1-n {
			t.Errorf("after the topic, %d ranges have started and %d are queued", started(), n)
		}
		if reply, err := ended(); err != nil || reply.Pending == "" {
			t.Errorf("the response is %+v, %v; want one that names pending ranges", reply, err)
		}
		time.Sleep(time.Minute)
		if n := in(p, func() int { return p.term.creations }); n != 0 || started() != 2*maxCreating+1 {
			t.Errorf("in the end, %d ranges have started and %d creations are running", started(), n)
		}
	})
}
