package oracleclient

import (
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

func TestFetcherDiscardsTimestampsIfItsReplicaHasVotedMeanwhile(t *testing.T) {
	w, hand := &wires{}, clock.NewManual(1e12)
	peers := rpc.New(rpc.Options{Node: 1, Clock: hand, Transport: w})
	own := wire.Witness{Replica: 1, Term: 7}
	f := New(Options{
		Node: 1, Clock: hand, Peers: peers, Leader: func() base.NodeID { return 2 },
		SystemNodes: func() []base.NodeID { return nil }, Witness: func() wire.Witness { return own },
	})
	var result error
	f.FetchTimestamps(1, func(_ base.Timestamp, err error) { result = err })
	own.Term++
	body := (&wire.TimestampsReply{First: 1 << 30, N: base.TimestampStep}).Append(nil)
	peers.Receive(2, []wire.Message{{Reply: &wire.Reply{ID: w.calls[0].ID, Body: body}}})
	if fault.KindOf(result) != fault.NotLeader || f.Issued(1<<30) {
		t.Errorf("the fetch ended with %v", result)
	}
}
