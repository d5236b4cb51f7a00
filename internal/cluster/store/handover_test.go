package store

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A stopping node transfers its leaderships immediately and keeps none that it receives later. It
// is needed until the writes that it appended have completed. Writes that it did not append fail
// definitely.
func TestHandOver(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "0")
	leaves := c.leader(base.DefaultRange)
	ctx, stop := context.WithCancel(t.Context())
	var load sync.WaitGroup
	var mu sync.Mutex
	done := 0
	for i := range 8 {
		load.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				onResult := make(chan error, 1)
				leaves.store.Propose(0, base.DefaultRange, putEnvelope(t, fmt.Sprint(i), fmt.Sprint(n)),
					leaves.store.Clock().Mono().Add(patience),
					func(_ command.Result, err error) { onResult <- err })
				switch err := <-onResult; {
				case err == nil:
					mu.Lock()
					done++
					mu.Unlock()
				case fault.KindOf(err) != fault.NotLeader:
					t.Errorf("a write was answered: %v", err)
				default:
					return
				}
			}
		})
	}
	poll.True(t, "writes", func() bool { mu.Lock(); defer mu.Unlock(); return done > 100 })
	attempt := 0
	poll.True(t, "successors", func() bool { attempt++; return leaves.store.HandOver(attempt-1) == 0 })
	for _, v := range leaves.store.Replicas() {
		if v.IsLeader || v.Leader == 0 || v.Leader == leaves.id || v.PendingWrites > 0 {
			t.Errorf("range %d still needs the node: %+v", v.Descriptor.Range, v)
		}
	}
	load.Wait() // every one was told that the node leads no more
	stop()
	next := c.leader(base.DefaultRange)
	term := next.store.Replica(base.DefaultRange).Term
	back, _ := next.store.Replica(base.DefaultRange).Descriptor.ReplicaOn(leaves.id)
	for range 20 {
		next.store.TransferLeadership(base.DefaultRange, back.Replica)
		c.put("b", "1")
	}
	if v := next.store.Replica(base.DefaultRange); !v.Serving || v.Term != term {
		t.Errorf("the range was given back to the node that stops: %+v", v)
	}
}

// Writes continue when the transfer target has just restarted. Such a replica would ignore the
// transfer for as long as a vote lease from before its restart may be valid.
func TestARestartedReplicaIsNotAskedToTakeOver(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "0")
	leader := c.leader(base.DefaultRange)
	other := c.members[leader.id%3]
	other.crash()
	other.start()
	c.put("a", "1")
	to, _ := leader.store.Replica(base.DefaultRange).Descriptor.ReplicaOn(other.id)
	poll.True(t, "the restarted replica to take over", func() bool {
		leader.store.TransferLeadership(base.DefaultRange, to.Replica)
		if _, err := leader.propose("a", "2", patience); err != nil && fault.KindOf(err) != fault.NotLeader {
			t.Fatalf("a write was answered: %v", err)
		}
		return other.store.Replica(base.DefaultRange).Serving
	})
}
