package client

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Behind a load balancer, only a new connection reaches another node.
func TestFailedStreamsAndUpdatesUseNewConnections(t *testing.T) {
	for _, sendsUpdates := range []bool{false, true} {
		f := &slowEvents{level6: sendsUpdates}
		f.run(t, func(t *testing.T, s *Subscription, e *Event) {
			f.frozen.Store(true)
			_ = s.Ack(e)
			<-time.After(defaultAckTimeout / 2)
			if n := f.dials.Load(); n < 3 {
				t.Errorf("%d streams and %d updates have used %d connections", f.streams.Load(), f.updated.Load(), n)
			}
		})
	}
}

func TestSilentConnectionsToTheOnlyNodeAreReplaced(t *testing.T) {
	f := &slowEvents{level6: true, nodes: []string{DefaultEndpoint}}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		if err := errors.Join(s.Ack(e), s.Flush(within(t, time.Minute))); err != nil {
			t.Fatal(err)
		}
		e = must[*Event](t)(s.Next(t.Context()))
		synctest.Wait()
		f.forgotten.Store(f.dials.Load())
		if err := errors.Join(s.Ack(e), s.Flush(within(t, defaultAckTimeout/2))); err != nil {
			t.Error(err)
		}
		if n := f.streams.Load(); n != 2 {
			t.Errorf("the node has seen %d streams", n)
		}
	})
}

// nodeList reports nodes without any routes.
type nodeList struct {
	almanacv1.UnimplementedClusterServer
	addresses []string
}

func (l nodeList) Routes(_ *almanacv1.RoutesRequest, stream almanacv1.Cluster_RoutesServer) error {
	m := &almanacv1.RoutesResponse{Complete: true}
	for i, address := range l.addresses {
		m.Nodes = append(m.Nodes, &almanacv1.Node{NodeId: uint64(i + 1), Address: address})
	}
	err := stream.Send(m)
	<-stream.Context().Done()
	return err
}

func wantHeld(t *testing.T, s *Subscription, e *Event) {
	t.Helper()
	ctx, stop := s.Hold(t.Context(), e)
	defer stop()
	select {
	case <-ctx.Done():
		t.Error("the member has lost its event")
	case <-time.After(3 * defaultAckTimeout):
	}
}

func TestMemberNeedsNoNewConnection(t *testing.T) {
	f := &slowEvents{level6: true, nodes: []string{DefaultEndpoint}}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		f.full.Store(true)
		f.frozen.Store(true)
		time.AfterFunc(8*time.Second, func() { f.frozen.Store(false) })
		wantHeld(t, s, e)
	})
}

func TestExtensionsSkipNodesBehindAFirewall(t *testing.T) {
	f := &slowEvents{level6: true}
	for i := range 9 {
		f.nodes = append(f.nodes, fmt.Sprintf("hidden%d:7400", i))
	}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		wantHeld(t, s, e)
	})
}
