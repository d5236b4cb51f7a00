package sessions

import (
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// line is a transport to one other node; nil: that node is gone.
type line struct{ to *rpc.Peers }

func (l *line) Send(_ base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	if l.to != nil {
		l.to.Receive(1, msgs)
	}
	return l.to != nil
}

type sink struct {
	first uint64
	got   int
	ended bool
}

func (s *sink) Deliver(first uint64, list []wire.Delivery) { s.first, s.got = first, s.got+len(list) }
func (s *sink) End(*fault.Error)                           { s.ended = true }

// Deliveries reach their session's sink, both on the leader's node and on another node. Those that
// cannot be sent are returned to the leader.
func TestDeliveriesReachSinkOrReturnToLeader(t *testing.T) {
	out := &line{}
	open := func(node base.NodeID) (*Sessions, *rpc.Peers) {
		p := rpc.New(rpc.Options{Node: node, Clock: clock.NewManual(1e12), Transport: out})
		return New(node, p, out), p
	}
	orderer, _ := open(1)
	other, peers := open(2)
	for gateway, s := range map[base.NodeID]*Sessions{1: orderer, 2: other} {
		out.to = peers
		var to sink
		id := dispatch.SessionID{Gateway: gateway, ID: s.Open(&to)}
		batch := dispatch.Batch{Session: id, First: 7, Deliveries: make([]wire.Delivery, 3)}
		if back := orderer.Send(4, batch); back != nil || to.first != 7 || to.got != 3 {
			t.Errorf("node %d got %+v; %v came back", gateway, to, back)
		}
		if back := orderer.Send(4, dispatch.Batch{Session: id}); back != nil || !to.ended {
			t.Errorf("node %d was not told of the end; %v came back", gateway, back)
		}
		s.Close(id.ID)
		out.to = nil
		var returned wire.Numbers
		switch back := orderer.Send(4, batch).(type) {
		case *replica.SessionClose:
			returned = back.Returned[0]
		case replica.SessionReturn:
			returned = back.Numbers
		}
		if want := (wire.Numbers{From: 7, To: 10}); returned != want || to.got != 3 {
			t.Errorf("node %d: %v came back, not %v", gateway, returned, want)
		}
	}
}
