package subscription

import (
	"log/slog"
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// sentCalls is a transport that keeps the calls, and delivers none.
type sentCalls struct{ calls []*wire.Call }

func (s *sentCalls) Send(_ base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	for _, m := range msgs {
		s.calls = append(s.calls, m.Call)
	}
	return true
}

// newManager returns the manager of a node without replicas, under a manual clock.
func newManager(t *testing.T) (*Manager, *sentCalls, *clock.Manual) {
	t.Helper()
	logs, err := logstore.Open(memengine.New(memengine.Options{WAL: true}))
	if err != nil {
		t.Fatal(err)
	}
	sent := &sentCalls{}
	now := clock.NewManual(1e12)
	peers := rpc.New(rpc.Options{Node: 9, Clock: now, Transport: sent})
	s, err := store.Open(store.Options{
		Node: 9, Clock: now, Peers: peers, Transport: sent, Log: logs, Engine: memengine.New(memengine.Options{}),
		Logger: slog.New(slog.DiscardHandler), Fatal: func(err error) { t.Error(err) },
	})
	if err != nil {
		t.Fatal(err)
	}
	return NewManager(Options{Store: s, Peers: peers}), sent, now
}
