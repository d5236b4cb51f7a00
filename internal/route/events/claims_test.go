package events_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/session"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/mutation"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const (
	heldKeys = 8 // each has two events
	// claimTimeout is how long a leader waits for the claims of an absent stream.
	claimTimeout = 6 * time.Second
)

// holder is a member that has running jobs, in a group of its own.
type holder struct {
	group string
	as    events.NewGroup
	who   subscription.Identity
	sub   *subscription.Subscription
	held  []wire.Delivery
	rival *subscription.Subscription // another member of the group, which has spare credits
	dead  bool
}

// holding is a range whose first two partitions have events. A stream and a poller hold them, both
// in a shared and in an ordered group. The streams have not yet reported that their applications
// have taken the events.
type holding struct {
	*world
	t       *testing.T
	topic   base.TopicID
	desc    base.RangeDescriptor
	head    base.NodeID // the range's leader
	gateway base.NodeID // the holders' node, which has no replica of the range
	other   base.NodeID // the rivals' node, which has none either
	holders []*holder
	opened  time.Time // when the first holder subscribed
}

// holdingChanges are the changes through which live members must keep their events (E13).
var holdingChanges = map[string]func(h *holding){
	"transfer": func(h *holding) {
		h.compete()
		var order []base.NodeID
		for _, r := range h.desc.Replicas {
			if r.Node != h.head {
				order = append(order, r.Node)
			}
		}
		request := &wire.PlacementRequest{Move: &catalogue.Move{Range: h.desc.Range, To: order[0]}}
		if h.desc.Protocol == base.ProtocolChain {
			request = &wire.PlacementRequest{ChainOrder: &allocator.ChainOrder{
				Range: h.desc.Range, Do: allocator.ReorderChain, Nodes: append(order, h.head),
			}}
		}
		_, err := h.at(h.other).router.CallPlacement(h.t.Context(), request)
		h.must(err)
		for h.leader(h.desc.Range) == h.head {
			<-time.After(10 * time.Millisecond)
		}
	},
	"split": func(h *holding) {
		h.compete()
		h.must(h.at(h.other).router.SplitAt(h.t.Context(), [][]byte{h.key(1)}))
	},
	"gateway stops": func(h *holding) {
		h.compete()
		for _, m := range h.holders {
			m.sub.Detach()
		}
		<-time.After(time.Second)
		h.reconnect(h.other)
	},
	"gateway crashes": func(h *holding) {
		h.compete()
		h.restart(h.gateway)
		h.reconnect(h.other)
	},
	"gateway restarts and does not know the feature level yet": func(h *holding) {
		h.compete()
		h.lose(func(from, _ base.NodeID, m *wire.Message) bool {
			return from == h.gateway && m.Call != nil && m.Call.Method == wire.MethodHeartbeat
		})
		h.restart(h.gateway)
		time.AfterFunc(200*time.Millisecond, func() {
			h.lose(nil)
			for _, n := range h.nodes {
				h.at(h.gateway).peers.Lost(n.id) // ends the calls that were lost
			}
		})
		h.reconnect(h.gateway)
	},
	// Only the claims protect these deliveries, so the rivals come later.
	"leader crashes before it records the deliveries": func(h *holding) {
		h.take()
		<-time.After(300 * time.Millisecond)
		h.restart(h.head)
		<-time.After(2 * claimTimeout)
		h.compete()
	},
	"leader crashes after the ack deadline was lowered": func(h *holding) {
		h.lowerDeadlines()
		h.restart(h.head)
		<-time.After(2 * claimTimeout)
		h.compete()
	},
	"gateway stops and leader crashes after the ack deadline was lowered": func(h *holding) {
		h.lowerDeadlines()
		for _, m := range h.holders {
			m.sub.Detach() // The leader records the deliveries.
		}
		<-time.After(time.Second)
		h.restart(h.head)
		h.reconnect(h.other)
		h.compete()
	},
	"leader and gateway crash within a second": func(h *holding) {
		h.compete()
		// A periodic refresh soon afterwards would also report the taken events.
		<-time.After(membertime.Refresh - time.Since(h.opened)%membertime.Refresh + 200*time.Millisecond)
		h.take()
		<-time.After(850 * time.Millisecond)
		h.restart(h.head, h.gateway)
		h.reconnect(h.other)
	},
	"members die with leader and gateway": func(h *holding) {
		h.compete()
		h.take()
		<-time.After(2 * time.Second)
		h.restart(h.head, h.gateway)
		for _, m := range h.holders {
			m.dead = true
		}
		<-time.After(time.Minute) // the ack deadline
	},
	"members stay silent after the crash of leader and gateway": func(h *holding) {
		h.compete()
		h.take()
		<-time.After(2 * time.Second)
		h.restart(h.head, h.gateway)
	},
}

func TestSubscriptionKeepsItsEvents(t *testing.T) {
	tier.Slow(t)
	for name := range holdingChanges {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, problem := range holdThrough(t, name, 1) {
				t.Error(problem)
			}
		})
	}
}

func TestClaimMutationsAreDetected(t *testing.T) {
	if !mutation.Built {
		t.Skip(mutation.NotBuilt)
	}
	defer mutation.Set()
	for _, p := range []struct {
		bug    mutation.Bug
		change string
	}{
		{mutation.GatewayClaimsNothing, "transfer"},
		{mutation.SplitDropsClaims, "split"},
		{mutation.GatewayStopReleases, "gateway stops"},
		{mutation.HeldEventsIgnored, "gateway crashes"},
		{mutation.ClaimDroppedBeforeRecord, "leader crashes before it records the deliveries"},
		{mutation.TakenReportedLate, "leader and gateway crash within a second"},
	} {
		t.Run(p.change, func(t *testing.T) {
			mutation.Set(p.bug)
			for seed := uint64(1); seed <= 10; seed++ { // Some of the bugs are races.
				if strings.Contains(strings.Join(holdThrough(t, p.change, seed), "\n"), "the rival") {
					return
				}
			}
			t.Error("not found with 10 seeds")
		})
	}
}

// holdThrough makes a change while members hold events, and returns the broken guarantees.
func holdThrough(t *testing.T, change string, seed uint64) (problems []string) {
	inWorld(t, 7, seed, func(t *testing.T, w *world) {
		h := newHolding(t, w)
		defer func() {
			for _, m := range h.holders {
				m.sub.Close()
				if m.rival != nil {
					m.rival.Close()
				}
			}
		}()
		holdingChanges[change](h)
		h.take()
		h.awaitClaimTimeout()
		for _, m := range h.holders {
			for _, problem := range h.check(m) {
				problems = append(problems, m.group+": "+problem)
			}
		}
	})
	return problems
}

const holdingPartitions = 28

func newHolding(t *testing.T, w *world) *holding {
	w.well()
	topic := w.at(1).create(t, wire.CreateTopic{Name: "t", Partitions: holdingPartitions}).Topic
	w.well()
	h := &holding{world: w, t: t, topic: topic.ID}
	d, err := w.at(1).router.RangeAt(t.Context(), h.key(0))
	h.must(err)
	if h.desc, h.head = d, w.leader(d.Range); !h.desc.Span.ContainsKey(h.key(1)) {
		t.Fatalf("the first two partitions are in different ranges: %+v", h.desc)
	}
	var batch []timeline.NewEvent
	for i := 0; len(batch) < 2*heldKeys; i++ {
		e := timeline.NewEvent{OrderingKey: fmt.Append(nil, i)}
		if events.PartitionOf(&e, holdingPartitions, 0) == base.Partition(len(batch)/heldKeys) {
			batch = append(batch, e, e)
		}
	}
	h.must(failed(w.at(1).events.Publish(t.Context(), events.Batch{Topic: "t", Events: batch})))
	for _, n := range w.nodes {
		// A replica of the system range would tell a restarted gateway the feature level at once.
		switch _, ok := h.desc.ReplicaOn(n.id); {
		case ok:
		case h.gateway == 0 || w.at(n.id).store.Replica(base.SystemRange) == nil:
			h.other, h.gateway = h.gateway, n.id
		default:
			h.other = n.id
		}
	}
	for i, group := range []string{"shared-stream", "shared-poll", "ordered-stream", "ordered-poll"} {
		m := &holder{group: group, as: events.NewGroup{
			Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: timeline.Policy{AckDeadlineMS: 60_000},
		}}
		if strings.HasSuffix(group, "poll") {
			m.who.Kind = timeline.PollingMember
		} else {
			m.who.ID = uint64(i + 1)
		}
		if strings.HasPrefix(group, "ordered") {
			m.as.Policy.Mode = timeline.Ordered
		}
		m.sub = h.subscribe(h.gateway, m, m.who)
		h.holders = append(h.holders, m)
		if i == 0 {
			h.opened = time.Now()
		}
	}
	for _, m := range h.holders {
		h.receive(m)
	}
	return h
}

func (h *holding) key(p base.Partition) []byte {
	return keys.Partition(base.PartitionID{Topic: h.topic, Partition: p})
}

func (h *holding) must(err error) {
	h.t.Helper()
	if err != nil {
		h.t.Fatal(err)
	}
}

func (h *holding) subscribe(via base.NodeID, m *holder, who subscription.Identity) *subscription.Subscription {
	sub, err := h.at(via).events.Subscribe(h.t.Context(), "t", m.group, m.as, who)
	h.must(err)
	return sub
}

// receive gives a holder all events that its group can deliver.
func (h *holding) receive(m *holder) {
	want := 2 * heldKeys
	if m.as.Policy.Mode == timeline.Ordered {
		want = heldKeys
	}
	if !m.who.Polls() {
		m.sub.Grant(10 * want) // all ranges share the credits
	}
	for len(m.held) < want {
		got, err := m.next(h.t.Context(), want-len(m.held))
		h.must(err)
		m.held = append(m.held, got...)
	}
	m.who.Member = m.sub.Member()
}

func (m *holder) next(ctx context.Context, n int) ([]wire.Delivery, error) {
	if m.who.Polls() {
		return pollOne(ctx, m.sub, subscription.Poll{Events: n, Bytes: 1 << 20, Wait: time.Second})
	}
	return m.sub.Next(ctx)
}

func (m *holder) claims() (list []wire.Claim) {
	for i := range m.held {
		list = append(list, session.ClaimOf(&m.held[i]))
		list[i].ExtendMS = 0 // A client's claims do not have the deadline.
	}
	return list
}

// take reports that the streams' applications have their events.
func (h *holding) take() {
	for _, m := range h.holders {
		if !m.who.Polls() {
			m.sub.Taken(len(m.held))
		}
	}
}

// lowerDeadlines gives all groups an ack deadline that the holders would miss.
func (h *holding) lowerDeadlines() {
	groups := events.Groups{Gateway: h.at(h.other).events}
	for _, m := range h.holders {
		m.as.Policy.AckDeadlineMS = 1000
		_, err := groups.Alter(h.t.Context(), "t", m.group, func(g *catalogue.Group) error {
			g.Policy.AckDeadlineMS = m.as.Policy.AckDeadlineMS
			return nil
		})
		h.must(err)
	}
}

// compete gives each holder a rival.
func (h *holding) compete() {
	for _, m := range h.holders {
		m.rival = h.subscribe(h.other, m, subscription.Identity{})
		m.rival.Grant(1000)
	}
}

// restart crashes nodes at the same time, and starts them again.
func (h *holding) restart(nodes ...base.NodeID) {
	for _, id := range nodes {
		h.nodes[id-1].kill()
	}
	for _, m := range h.holders {
		if slices.Contains(nodes, h.gateway) {
			m.sub.Close() // ends its goroutines; no message leaves the dead node
		}
	}
	for _, id := range nodes {
		h.nodes[id-1].start()
	}
}

// reconnect has the streams claim their events through a node. Pollers have nothing to reconnect.
func (h *holding) reconnect(via base.NodeID) {
	for _, m := range h.holders {
		if !m.who.Polls() {
			m.who.Reconnects++
			m.who.Held = m.claims()
			m.sub = h.subscribe(via, m, m.who)
		}
	}
}

// awaitClaimTimeout waits until one leader has given up on absent streams, and has had time to
// deliver their events. Placement may replace the leader, and the next one waits again.
func (h *holding) awaitClaimTimeout() {
	var leader base.NodeID
	for since := time.Now(); time.Since(since) < claimTimeout+2*time.Second; <-time.After(50 * time.Millisecond) {
		if now := h.leader(h.desc.Range); now != leader || now == 0 {
			leader, since = now, time.Now()
		}
	}
}

// check verifies that the rival has the events if and only if their holder is dead, and that a live
// holder can extend and ack them.
func (h *holding) check(m *holder) (problems []string) {
	ended, cancel := context.WithCancel(h.t.Context())
	cancel()
	got, _ := m.rival.Next(ended)
	if m.dead {
		if len(got) != len(m.held) {
			return []string{fmt.Sprintf("%d of a dead member's %d events have come back", len(got), len(m.held))}
		}
		return nil
	}
	if len(got) > 0 {
		return []string{fmt.Sprintf("the rival has received %d events", len(got))}
	}
	g, claims := h.at(h.other).events, m.claims()
	for i := range claims {
		claims[i].ExtendMS = 60_000
	}
	outcomes, err := g.Extend(h.t.Context(),
		&wire.Extend{Topic: h.topic, Group: m.sub.Group().ID, Member: m.who.Member, Claims: claims})
	h.must(err)
	for i, d := range m.held {
		acked, err := g.Settle(h.t.Context(), []timeline.SettleBatch{{
			Partition: d.Partition, Group: m.sub.Group().ID, Generation: d.Generation,
			Acks: []base.Position{d.Event.Position}, Attempts: []uint32{d.Attempt},
		}})
		h.must(err)
		if outcomes[i] != timeline.Extended || acked[0] != timeline.Done {
			problems = append(problems, fmt.Sprintf("event %v: the extension has the outcome %d, and the ack %d",
				d.Event.Position, outcomes[i], acked[0]))
		}
	}
	return problems
}
