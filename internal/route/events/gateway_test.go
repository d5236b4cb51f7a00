package events

import (
	"log/slog"
	"sync"
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// wireTap is a transport that keeps the calls sent.
type wireTap struct {
	mu    sync.Mutex
	to    []base.NodeID
	calls []*wire.Call
	// answer, if set, is called with each call that was kept.
	answer func(*wire.Call)
}

func (w *wireTap) Send(to base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	w.mu.Lock()
	for _, m := range msgs {
		w.to, w.calls = append(w.to, to), append(w.calls, m.Call)
	}
	w.mu.Unlock()
	for _, m := range msgs {
		if w.answer != nil {
			w.answer(m.Call)
		}
	}
	return true
}

// system is the system range, which node 1 leads.
func system() base.RangeDescriptor {
	d := desc(base.SystemRange, "", "", 1)
	d.Span = keys.KeyspaceSpan(base.SystemKeyspace)
	return d
}

// newGateway returns a gateway of node 9, which holds no replica, under a manual clock.
func newGateway(t *testing.T) (*Gateway, *wireTap, *clock.Manual) {
	return newGatedGateway(t, nil)
}

func newGatedGateway(t *testing.T, gates *admission.RangeLimiter) (*Gateway, *wireTap, *clock.Manual) {
	t.Helper()
	logs, err := logstore.Open(memengine.New(memengine.Options{WAL: true}))
	if err != nil {
		t.Fatal(err)
	}
	tap, hand := &wireTap{}, clock.NewManual(1e12)
	peers := rpc.New(rpc.Options{Node: 9, Clock: hand, Transport: tap})
	s, err := store.Open(store.Options{
		Machines: store.Machines{base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
			return raft.New(raft.Options{Start: s})
		}},
		Node: 9, Clock: hand, Peers: peers, Log: logs, Engine: memengine.New(memengine.Options{}), Transport: tap,
		Logger: slog.New(slog.DiscardHandler), Fatal: func(err error) { t.Error(err) },
	})
	if err != nil {
		t.Fatal(err)
	}
	r := router.New(router.Options{System: system, RangeLimiter: gates, Store: s, Peers: peers})
	return New(Options{Router: r, Store: s, Peers: peers}), tap, hand
}

func desc(id base.RangeID, start, end string, nodes ...base.NodeID) base.RangeDescriptor {
	d := base.RangeDescriptor{Range: id, Span: base.Span{Start: []byte(start), End: []byte(end)}}
	for i, n := range nodes {
		d.Replicas = append(d.Replicas, base.ReplicaDescriptor{Node: n, Replica: base.ReplicaID(i + 1)})
	}
	return d
}
