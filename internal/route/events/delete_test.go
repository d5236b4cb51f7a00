package events_test

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// withoutMajority creates the topic t with one range, and cuts off two of its three nodes. It
// returns the node that leads the catalogue.
func (w *world) withoutMajority() (other *member, away []base.NodeID) {
	w.t.Helper()
	w.well()
	other = w.at(w.leader(base.SystemRange))
	made, err := other.createTopic(w.t.Context(), wire.CreateTopic{Name: "t", Partitions: 1})
	if err != nil {
		w.t.Fatal(err)
	}
	ranges, err := other.router.Ranges(w.t.Context(), catalogue.RangesOf(made.Topic.Span()), 0)
	if err != nil || len(ranges) != 1 {
		w.t.Fatal(ranges, err)
	}
	for _, r := range ranges[0].Replicas {
		if r.Node != other.node.id && len(away) < 2 {
			away = append(away, r.Node)
		}
	}
	for _, n := range w.nodes {
		if err := n.member.publish(w.t.Context(), "t", "old"); err != nil { // so all gateways know the range
			w.t.Fatal(err)
		}
	}
	w.lose(func(from, to base.NodeID, _ *wire.Message) bool {
		return slices.Contains(away, from) != slices.Contains(away, to)
	})
	return other, away
}

// needsQuorum skips a test in which a range must stop when it loses two of its three replicas.
func needsQuorum(t *testing.T) {
	t.Helper()
	if *protocol == base.ProtocolChain.String() {
		t.Skip("a chain continues with a single member")
	}
}

// A range has no quorum while its topic is being deleted. Its nodes return, and only later get the
// deletion from placement. Once the deletion has succeeded, the range accepts no events, even from
// gateways that do not know of the deletion. The deletion continues without the caller.
func TestDeletedTopicRejectsEventsWhenItsNodesReturn(t *testing.T) {
	inWorld(t, 5, 1, func(t *testing.T, w *world) {
		other, away := w.withoutMajority()
		err := other.events.DeleteTopic(t.Context(), "t")
		if f := fault.As(err); err != nil && (f.Kind != fault.UnknownOutcome || f.Range == 0 || f.Remedy == "") {
			t.Errorf("%+v", f)
		}
		var deleted atomic.Bool
		deleted.Store(err == nil)
		var gateways sync.WaitGroup
		for _, n := range w.nodes {
			gateways.Go(func() {
				for end := time.Now().Add(30 * time.Second); time.Now().
					Before(end); <-time.After(10 * time.Millisecond) {
					if late := deleted.Load(); n.member.publish(t.Context(), "t", "late") == nil && late {
						t.Errorf("the deleted topic has taken an event from node %d", n.id)
						return
					}
				}
			})
		}
		w.lose(func(from, to base.NodeID, m *wire.Message) bool {
			return m.Call != nil && (m.Call.Method == wire.MethodHeartbeat && slices.Contains(away, from) ||
				m.Call.Method == wire.MethodReplicaRemove)
		})
		<-time.After(5 * time.Second)
		w.lose(nil)
		for end := time.Now().Add(20 * time.Second); !deleted.Load() &&
			time.Now().Before(end); <-time.After(10 * time.Millisecond) {
			_, err := other.events.Topic(t.Context(), "t")
			deleted.Store(fault.KindOf(err) == fault.NotFound)
		}
		if !deleted.Load() {
			t.Error("the deletion did not go on")
		}
		gateways.Wait()
	})
}

// Concurrent deletions of the same topic are serialized. A caller must not also have to wait for
// callers that arrived after it.
func TestDeleteTopicRespondsInTimeBesideLaterCallers(t *testing.T) {
	needsQuorum(t)
	inWorld(t, 5, 1, func(t *testing.T, w *world) {
		other, _ := w.withoutMajority()
		delays := []time.Duration{0, 103 * time.Millisecond}
		for i := range 30 {
			delays = append(delays, 3900*time.Millisecond+time.Duration(i)*337*time.Microsecond)
		}
		var callers sync.WaitGroup
		for _, delay := range delays {
			callers.Go(func() {
				<-time.After(delay)
				began := time.Now()
				err := other.events.DeleteTopic(t.Context(), "t")
				if took := time.Since(began); took > 5*time.Second || fault.KindOf(err) != fault.UnknownOutcome ||
					fault.As(err).Range == 0 {
					t.Errorf("the call at %v returned after %v: %v", delay, took, err)
				}
			})
		}
		callers.Wait()
	})
}

// A gateway times out shortly before its caller's deadline, so that the caller learns the cause.
func TestPublishFailsBeforeCallersDeadline(t *testing.T) {
	needsQuorum(t)
	inWorld(t, 5, 1, func(t *testing.T, w *world) {
		other, _ := w.withoutMajority()
		<-time.After(5 * time.Second) // the leader has stepped down
		ctx, cancel := context.WithTimeout(t.Context(), 2500*time.Millisecond)
		defer cancel()
		began := time.Now()
		err := other.publish(ctx, "t", "x")
		if took := time.Since(began); err == nil || took > 2450*time.Millisecond {
			t.Errorf("the publish returned after %v: %v", took, err)
		}
	})
}
