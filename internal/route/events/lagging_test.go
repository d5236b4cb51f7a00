package events_test

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The replicas of one node lag far behind in an otherwise healthy cluster. Reads through that node
// go to other replicas: the first ones after a short wait, and later ones immediately. The local
// replicas serve reads again once they have caught up.
func TestReadsThroughANodeWhoseReplicasAreFarBehind(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		<-time.After(5 * time.Second)
		behind, leads := base.NodeID(0), make(map[base.NodeID]bool)
		w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: 1})
		for r := base.SystemRange; r <= base.DefaultRange+1; r++ {
			leads[w.leader(r)] = true
		}
		for n := base.NodeID(1); n <= 3; n++ {
			if !leads[n] {
				behind = n
			}
		}
		if behind == 0 {
			t.Skip("each node leads a range")
		}
		lag := func(n base.NodeID) {
			w.mu.Lock()
			defer w.mu.Unlock()
			w.lags = n
		}
		key := base.PointSpan(keys.User(base.DefaultKeyspace, []byte("k")))
		other, far := w.at(1+behind%3), w.at(behind)
		far.publish(t.Context(), "t", "early") // so that the node knows the topic
		lag(behind)
		write := func(value string) {
			t.Helper()
			if _, _, err := other.router.Txn(t.Context(), base.RequestAttempt{},
				&mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: key, Value: []byte(value)}}}); err != nil {
				t.Fatal(err)
			}
			if err := other.publish(t.Context(), "t", value); err != nil {
				t.Fatal(err)
			}
			balance := catalogue.Setting{Name: "balance", Value: "on"} // a write in the system range too
			if _, err := other.router.CallPlacement(t.Context(), &wire.PlacementRequest{Set: &balance}); err != nil {
				t.Fatal(err)
			}
		}
		reads := map[string]func(ctx context.Context, value string) (ok bool, err error){
			"get": func(ctx context.Context, value string) (bool, error) {
				got, err := far.router.Read(ctx, wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: key}}})
				return err == nil && string(got.Results[0].KVs[0].Value) == value, err
			},
			"scan": func(ctx context.Context, value string) (bool, error) {
				got, err := far.router.Read(ctx,
					wire.ReadRequest{Reads: []wire.Read{{Span: keys.KeyspaceSpan(base.DefaultKeyspace)}}})
				return err == nil && string(got.Results[0].KVs[0].Value) == value, err
			},
			"find": func(ctx context.Context, value string) (bool, error) {
				got, err := far.events.Find(ctx, "t", &events.Ref{Ref: timeline.Ref{MessageID: value}})
				return err == nil && got == nil, err
			},
			"topics": func(ctx context.Context, _ string) (bool, error) {
				list, err := far.events.Topics(ctx)
				return len(list) == 1, err
			},
		}
		waited := make(map[string]bool) // each kind of read may find out once that the replica is behind
		for _, value := range []string{"one", "two", "three"} {
			write(value)
			for what, read := range reads {
				began := time.Now()
				ok, err := read(t.Context(), value)
				took := time.Since(began)
				if err != nil || !ok || took > time.Second || waited[what] && took > 20*time.Millisecond {
					t.Errorf("%s of %s took %v: %v, %v", what, value, took, ok, err)
				}
				waited[what] = waited[what] || took > 20*time.Millisecond
			}
		}
		lag(0)
		w.well()
		<-time.After(5 * time.Second)
		write("four")
		if ok, err := reads["get"](t.Context(), "four"); !ok || far.store.Replica(base.DefaultRange).Behind() {
			t.Errorf("the replica has caught up, and serves no reads: %v", err)
		}
	})
}
