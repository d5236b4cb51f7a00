package store

import (
	"fmt"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// inbox takes the deliveries of a hand-out session, by message id.
type inbox struct {
	got   chan string
	ended chan *fault.Error
}

func (b *inbox) Deliver(_ uint64, list []wire.Delivery) {
	for _, d := range list {
		b.got <- d.Event.MessageID
	}
}

func (b *inbox) End(why *fault.Error) { b.ended <- why }

// order has the head of a topic's chain order a command.
func (c *chained) order(k command.Kind, body any) {
	c.t.Helper()
	env, err := command.Encode(command.Header{Kind: k, SpanEpoch: 1}, body)
	if err != nil {
		c.t.Fatal(err)
	}
	res, err := await(c.t, func(done func(command.Result, error)) {
		c.leader(c.record.Range).store.Propose(0, c.record.Range, env, 0, done)
	})
	if err := res.Outcome(err); err != nil {
		c.t.Fatal(err)
	}
}

// The head keeps delivering events while another replica leaves and rejoins the chain. No session
// ends, and no event is redelivered. A new head starts its deliveries over.
func TestAMemberThatRestartsCostsNoRedelivery(t *testing.T) {
	const serving, joining, syncing, out = base.RoleServing, base.RoleJoining, base.RoleSyncing, base.RoleOut
	part := base.PartitionID{Topic: 3}
	d := descriptor(7, 0, 1, 2, 3)
	d.Topic, d.Span = part.Topic, keys.PartitionSpan(part.Topic, 0, 1)
	c := newChainOf(t, d)
	c.order(command.KindCreateGroup, &timeline.CreateGroup{
		Group: 1, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: []base.PartitionID{part},
	})
	member := &inbox{make(chan string, 100), make(chan *fault.Error, 1)}
	gateway := c.members[0].store
	_, err := await(t, func(done func(wire.SessionOpened, error)) {
		gateway.Submit(d.Range, &replica.SessionOpen{Gateway: 1, Done: done, Request: wire.SessionOpen{
			Session: gateway.Sessions().Open(member), Topic: part.Topic, Partitions: []base.Partition{0}, Group: 1,
			Granted: 100,
		}})
	})
	if err != nil {
		t.Fatal(err)
	}
	comes := func(id string) {
		t.Helper()
		c.order(command.KindPublish, &timeline.Publish{
			Batches: []timeline.Batch{{Partition: part, Events: []timeline.NewEvent{{MessageID: id}}}},
		})
		select {
		case got := <-member.got:
			if got != id {
				t.Errorf("%s came, not %s", got, id)
			}
		case why := <-member.ended:
			t.Fatalf("the session ended: %v", why)
		case <-t.Context().Done():
		}
	}
	comes("first")
	for _, m := range c.members[1:] {
		m.crash()
		for _, role := range []base.Role{out, syncing, joining, serving} {
			if role == syncing {
				m.start()
			}
			roles := []base.Role{serving, serving, serving}
			roles[m.id-1] = role
			c.write(true, roles...)
			comes(fmt.Sprintf("node %d is %v", m.id, role))
			if role != out {
				c.effective(m)
			}
		}
	}
	slices.Reverse(c.record.Replicas)
	c.write(false)
	if why := <-member.ended; fault.KindOf(why) != fault.NotLeader {
		t.Errorf("the session ended because of %v", why)
	}
}
