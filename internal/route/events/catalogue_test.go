package events_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (m *member) create(t *testing.T, req wire.CreateTopic) *wire.PlacementReply {
	t.Helper()
	reply, err := m.createTopic(t.Context(), req)
	if err != nil {
		t.Errorf("creating %q at node %d: %v", req.Name, m.node.id, err)
		return &wire.PlacementReply{Topic: &catalogue.Topic{Name: req.Name}}
	}
	return reply
}

// event returns an event that goes to the same partition as all others.
func event(payload string) []timeline.NewEvent {
	return []timeline.NewEvent{{Payload: []byte(payload), OrderingKey: []byte("k")}}
}

func (m *member) publish(ctx context.Context, topic, payload string) error {
	got, err := m.events.Publish(ctx, events.Batch{Topic: topic, Events: event(payload)})
	if err == nil {
		err = got[0].Err
	}
	return err
}

// read returns the payloads that a new group of a topic gets, once none has come for a while.
func (m *member) read(t *testing.T, topic string) map[string]bool {
	t.Helper()
	group := fmt.Sprintf("reader %d", time.Now().UnixNano())
	sub, err := m.events.Subscribe(t.Context(), topic, group, earliest, anyone)
	for n := 0; fault.KindOf(err) == fault.Busy && n < 100; n++ {
		<-time.After(50 * time.Millisecond)
		sub, err = m.events.Subscribe(t.Context(), topic, group, earliest, anyone)
	}
	if err != nil {
		t.Fatal(err)
	}
	defer sub.Close()
	got := make(map[string]bool)
	for {
		sub.Grant(1000)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		deliveries, err := sub.Next(ctx)
		cancel()
		if err != nil {
			return got
		}
		for _, d := range deliveries {
			got[string(d.Event.Payload)] = true
		}
	}
}

// A gateway has cached a topic that is then deleted and recreated through another gateway. Its
// first request, of any kind, succeeds on the new topic.
func TestDeletedTopicIsForgottenEverywhere(t *testing.T) {
	for what, req := range map[string]func(t *testing.T, m *member, now base.TopicID){
		"publish": func(t *testing.T, m *member, _ base.TopicID) {
			if err := m.publish(t.Context(), "t", "new"); err != nil {
				t.Fatal(err)
			}
			if got := m.read(t, "t"); len(got) != 1 || !got["new"] {
				t.Errorf("the new topic has %v", got)
			}
		},
		"begun publish": func(t *testing.T, m *member, _ base.TopicID) {
			done := make(chan error, 1)
			if !m.events.BeginPublish(t.Context(), 5*time.Second, events.Batch{Topic: "t", Events: event("new")},
				func(got []events.Published, err error) {
					if err == nil {
						err = got[0].Err
					}
					done <- err
				}) {
				t.Fatal("not begun")
			}
			if err := <-done; err != nil {
				t.Fatal(err)
			}
			if got := m.read(t, "t"); len(got) != 1 || !got["new"] {
				t.Errorf("the new topic has %v", got)
			}
		},
		"describe": func(t *testing.T, m *member, now base.TopicID) {
			if got, err := m.events.Topic(t.Context(), "t"); err != nil || got.ID != now {
				t.Errorf("%+v, %v", got, err)
			}
		},
		"create": func(t *testing.T, m *member, now base.TopicID) {
			if r := m.create(t, wire.CreateTopic{Name: "t", Partitions: 3, IfNotExists: true}); r.Created ||
				r.Topic.ID != now {
				t.Errorf("%+v", r)
			}
		},
		"subscribe": func(t *testing.T, m *member, now base.TopicID) {
			sub, err := m.events.Subscribe(t.Context(), "t", "g", earliest, anyone)
			if err != nil || sub.Topic().ID != now {
				t.Fatal(sub, err)
			}
			sub.Close()
		},
	} {
		t.Run(what, func(t *testing.T) {
			inWorld(t, 3, 1, func(t *testing.T, w *world) {
				w.well()
				one, two := w.at(1), w.at(2)
				one.create(t, wire.CreateTopic{Name: "t", Partitions: 3})
				if err := two.publish(t.Context(), "t", "old"); err != nil {
					t.Fatal(err)
				}
				old, err := w.at(3).events.Subscribe(t.Context(), "t", "g", earliest, anyone)
				if err != nil {
					t.Fatal(err)
				}
				defer old.Close()
				if err := one.events.DeleteTopic(t.Context(), "t"); err != nil {
					t.Fatal(err)
				}
				now := one.create(t, wire.CreateTopic{Name: "t", Partitions: 2}).Topic.ID
				req(t, two, now)
				// Who was subscribed to the old topic hears of its end.
				old.Grant(10)
				for err = nil; err == nil; {
					_, err = old.Next(t.Context())
				}
				if fault.KindOf(err) != fault.NotFound {
					t.Errorf("the old subscription ended with %v", err)
				}
			})
		})
	}
}

// After a topic is deleted, every gateway immediately reports that it does not exist.
func TestDeletedTopicIsGoneEverywhere(t *testing.T) {
	inWorld(t, 3, 1, func(t *testing.T, w *world) {
		w.well()
		one, two := w.at(1), w.at(2)
		wants := func(what string, err error) {
			t.Helper()
			if fault.KindOf(err) != fault.NotFound {
				t.Errorf("%s: %v", what, err)
			}
		}
		for range 3 {
			one.create(t, wire.CreateTopic{Name: "t", Partitions: 3})
			if err := two.publish(t.Context(), "t", "old"); err != nil {
				t.Fatal(err)
			}
			if err := one.events.DeleteTopic(t.Context(), "t"); err != nil {
				t.Fatal(err)
			}
			wants("publish", two.publish(t.Context(), "t", "late"))
			_, err := two.events.Topic(t.Context(), "t")
			wants("describe", err)
			_, err = two.events.Subscribe(t.Context(), "t", "g", earliest, anyone)
			wants("subscribe", err)
			wants("delete", two.events.DeleteTopic(t.Context(), "t"))
			if list, err := two.events.Topics(t.Context()); err != nil || len(list) != 0 {
				t.Errorf("%v, %v", list, err)
			}
		}
		if r := two.create(t, wire.CreateTopic{Name: "t", Partitions: 3, IfNotExists: true}); !r.Created ||
			r.Topic.ID != 4 {
			t.Errorf("%+v", r)
		}
	})
}

// One unresponsive or dead node out of three does not block any topic, whether or not placement
// still considers it alive, and whichever range it was meant to lead.
func TestUnresponsiveNodeDoesNotBlockTopics(t *testing.T) {
	soon := 500 * time.Millisecond
	if *protocol == base.ProtocolChain.String() {
		soon += 2 * allocator.LeaseLength // a chain goes on without a node once that surely answers no reads
	}
	for what, sinceResponse := range map[string]func(w *world, id base.NodeID){
		"frozen": func(w *world, id base.NodeID) { w.freeze(id) },
		"dead":   func(w *world, id base.NodeID) { w.nodes[id-1].kill() },
	} {
		for _, since := range []time.Duration{0, 10 * time.Second} {
			t.Run(fmt.Sprintf("%s for %v", what, since), func(t *testing.T) {
				inWorld(t, 3, 1, func(t *testing.T, w *world) {
					w.well()
					<-time.After(5 * time.Second) // a new placement waits that long for nodes to report in
					// Not the one that leads the catalogue: its failover takes an election.
					silent := base.NodeID(1)
					if w.leader(base.SystemRange) == silent {
						silent = 2
					}
					sinceResponse(w, silent)
					<-time.After(since)
					other := w.at(3)
					for i := range 3 {
						began := time.Now()
						r := other.create(t, wire.CreateTopic{Name: fmt.Sprint("t", i), Partitions: 3})
						if took := time.Since(began); took > soon || r.Pending != "" {
							t.Errorf("it took %v, pending: %q", took, r.Pending)
						}
						began = time.Now()
						if err := other.events.DeleteTopic(t.Context(), r.Topic.Name); err != nil ||
							time.Since(began) > soon {
							t.Errorf("deleting it took %v: %v", time.Since(began), err)
						}
						other.create(t, wire.CreateTopic{Name: r.Topic.Name, Partitions: 3})
					}
					// What the silent node missed it gets once it is back.
					w.thaw(silent)
					w.nodes[silent-1].start()
					w.well()
				})
			})
		}
	}
}

// A topic that is requested during cluster bootstrap is created like any other, and the node list
// contains all nodes that formed the cluster.
func TestCreateTopicDuringBootstrap(t *testing.T) {
	for _, up := range []int{3, 2} {
		t.Run(fmt.Sprintf("%d nodes up", up), func(t *testing.T) {
			inWorld(t, 3, 1, func(t *testing.T, w *world) {
				if up < 3 {
					w.nodes[2].kill()
				}
				const asked = 100 // at all moments of the beginning
				var work sync.WaitGroup
				for i := range asked {
					work.Go(func() {
						<-time.After(time.Duration(i) * 10 * time.Millisecond)
						w.at(2).create(t, wire.CreateTopic{Name: fmt.Sprint("t", i), Partitions: 1})
					})
					work.Go(func() {
						<-time.After(time.Duration(i) * 10 * time.Millisecond)
						reply, err := w.at(1).router.CallPlacement(t.Context(), &wire.PlacementRequest{Reports: true})
						if err != nil || len(reply.Reports) != 3 {
							t.Errorf("%+v, %v", reply, err)
						}
						if ranges, err := w.at(1).router.Ranges(t.Context(), catalogue.RangesSpan(), 0); err != nil ||
							len(ranges) < 2 {
							t.Errorf("%+v, %v", ranges, err)
						}
					})
				}
				work.Wait()
				ranges, err := w.at(1).router.Ranges(t.Context(), catalogue.RangesSpan(), 0)
				if err != nil || len(ranges) != 2+asked {
					t.Fatalf("%d ranges, %v", len(ranges), err)
				}
				for _, d := range ranges {
					if len(d.Replicas) != 3 {
						t.Errorf("range %d has %d replicas", d.Range, len(d.Replicas))
					}
				}
				w.nodes[2].start()
				w.well()
			})
		})
	}
}

// A node without a replica of the system range has cached a leader that then freezes. The node
// finds the new leader, and its requests and heartbeats continue. The first request waits for an
// election, and for the 3 s until the frozen node is considered dead. Votes may split, and each
// further election takes more than a second.
func TestRouterFailsOverFromFrozenSystemLeader(t *testing.T) {
	inWorld(t, 5, 1, func(t *testing.T, w *world) {
		w.well()
		<-time.After(5 * time.Second)
		leader := w.leader(base.SystemRange)
		w.freeze(leader)
		for i := range 20 {
			<-time.After(time.Second)
			began := time.Now()
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			_, err := w.at(4).createTopic(ctx, wire.CreateTopic{Name: fmt.Sprint("t", i), Partitions: 1})
			cancel()
			if took := time.Since(began); err != nil || i > 0 && took > 5*time.Second || i > 3 && took > time.Second {
				t.Errorf("after %d s a topic took %v: %v", i+1, took, err)
			}
		}
		reply, err := w.at(5).router.CallPlacement(t.Context(), &wire.PlacementRequest{Reports: true})
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range reply.Reports {
			if r.Alive != (r.Node.Node != leader) {
				t.Errorf("node %d is alive: %v", r.Node.Node, r.Alive)
			}
		}
	})
}

// A node without a replica of a key range also fails over when that range's leader freezes. One
// write has an unknown outcome, and then the node tries the other replicas.
func TestRouterFailsOverFromFrozenRangeLeader(t *testing.T) {
	inWorld(t, 5, 1, func(t *testing.T, w *world) {
		w.well()
		<-time.After(5 * time.Second)
		leader := w.leader(base.DefaultRange)
		key := base.PointSpan(keys.User(base.DefaultKeyspace, []byte("k")))
		far := w.at(4).router
		write := func() error {
			_, _, err := far.Txn(t.Context(), base.RequestAttempt{},
				&mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: key, Value: []byte("v")}}})
			return err
		}
		read := func() error {
			_, err := far.Read(t.Context(), wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: key}}})
			return err
		}
		if err := write(); err != nil {
			t.Fatal(err)
		}
		w.freeze(leader)
		<-time.After(5 * time.Second)
		for i := range 6 {
			for what, do := range map[string]func() error{"write": write, "read": read} {
				began := time.Now()
				if err := do(); i > 0 && (err != nil || time.Since(began) > 100*time.Millisecond) {
					t.Errorf("%s %d took %v: %v", what, i, time.Since(began), err)
				}
			}
			<-time.After(time.Second) // until the lost call is known to be lost
		}
	})
}

// anyone is a member that has no name, and never reconnects.
var anyone subscription.Identity
