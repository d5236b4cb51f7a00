package placement

import (
	"bytes"
	"log/slog"
	"sync/atomic"
	"testing"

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
