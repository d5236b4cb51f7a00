package replica

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// handingOver has a replica that serves ask another one to take over.
func (g *rig) handingOver() {
	g.t.Helper()
	if g.turn(Transfer{}); g.m.st.Successor == 0 {
		g.t.Fatalf("nobody was asked to take over")
	}
}

// A write that arrives during a leadership transfer has no effect, and is redirected to the new
// leader.
func TestAWriteDuringAHandoverGoesToTheSuccessor(t *testing.T) {
	ack, err := command.Encode(command.Header{Kind: command.KindSettle, SpanEpoch: 1}, &timeline.Settle{})
	if err != nil {
		t.Fatal(err)
	}
	for name, env := range map[string][]byte{"a put": put("a", "1"), "an ack": ack} {
		for _, when := range []string{"before", "during", "once it no longer orders"} {
			t.Run(name+" "+when, func(t *testing.T) {
				g := newRig(t, topicRange)
				g.serve()
				p, o := proposal(append([]byte(nil), env...))
				if when == "before" { // its timestamp comes when it is too late
					if name == "an ack" {
						t.Skip("it is appended at once")
					}
					g.turn(p)
				}
				g.handingOver()
				if when == "before" {
					g.grant(100)
				}
				if when == "during" {
					g.turn(p)
				}
				if o.done != 0 || len(g.env.asks) > 0 {
					t.Fatalf("while handing over: %v, timestamps asked for %d times", o, len(g.env.asks))
				}
				g.m.follow(0, 99) // nobody has said yet that it leads
				g.turn()
				if when == "once it no longer orders" {
					g.turn(p)
				}
				if o.done != 1 || o.kind() != fault.NotLeader || fault.As(o.err).Leader != 2 {
					t.Fatalf("answered %v, names node %d", o, fault.As(o.err).Leader)
				}
			})
		}
	}
}

// Writes that were held are appended here if the successor does not take over.
func TestAHandoverThatFailsLosesNoWrite(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.handingOver()
	p, o := proposal(put("a", "1"))
	g.turn(p)
	g.tick(100 * time.Millisecond)
	if o.done != 0 || len(g.env.asks) > 0 {
		t.Fatalf("while handing over: %v", o)
	}
	g.m.st.Successor = 0 // the machine called it off
	g.turn()
	g.grant(100)
	g.commit()
	if o.done != 1 || o.err != nil || g.value("a") != "1" {
		t.Fatalf("%v, value %q", o, g.value("a"))
	}
}

// A second transfer request must not disturb the transfer in progress.
func TestOneHandoverAtATime(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	g.r.Deliver(g.now, Transfer{To: 103})
	g.r.Deliver(g.now, Transfer{To: 102})
	if want := []replication.Notice{replication.HandOver{To: 103}}; !slices.Equal(g.m.notices, want) {
		t.Errorf("the machine was told %+v, want %+v", g.m.notices, want)
	}
}

// No advance can be appended during a leadership transfer, so the timer must not keep fetching
// timestamps.
func TestNothingFiresDuringAHandover(t *testing.T) {
	g := subscribed(t)
	g.do(publish("later", 5000), base.TimestampAt(1002))
	g.env.anchorMS, g.env.anchorAt = 5000, g.now
	g.handingOver()
	for range 10 {
		g.turn()
		if wake := g.r.Wake(g.now); wake < g.now.Add(pollInterval) || len(g.env.asks) > 0 {
			t.Fatalf("wants to be woken at %v, %d asks", wake, len(g.env.asks))
		}
	}
	g.m.st.Successor = 0
	g.tick(100 * time.Millisecond)
	if g.turn(); len(g.env.asks) != 1 {
		t.Error("what is due does not fire once the handover is called off")
	}
}

func TestRetiringReplicaDeclinesLeadership(t *testing.T) {
	g := newRig(t, userRange)
	if g.turn(Retire{}); !slices.Contains(g.m.notices, replication.Notice(replication.Retire{})) {
		t.Error("it would take over")
	}
}

// A candidate holds requests during its election. It serves them if it wins, and otherwise
// redirects them to the winner.
func TestRequestsWaitForAnElection(t *testing.T) {
	for _, winner := range []base.ReplicaID{101, 102, 0} {
		g := newRig(t, userRange)
		g.m.st.Campaigning = true
		p, o := proposal(put("a", "1"))
		if g.turn(p); o.done != 0 {
			t.Fatalf("while nobody leads: %v", o)
		}
		g.m.st.Campaigning = false
		if winner != 101 {
			g.m.st.Leader = winner
			if g.turn(); o.kind() != fault.NotLeader || fault.As(o.err).Leader != g.r.state.Descriptor.NodeOf(winner) {
				t.Errorf("replica %d leads: %v", winner, o)
			}
			continue
		}
		g.serve()
		g.grant(100)
		if g.commit(); o.done != 1 || o.err != nil || g.value("a") != "1" {
			t.Errorf("it was elected: %v, value %q", o, g.value("a"))
		}
	}
}

// The oracle moves once its successor would barely have to wait for the persisted bound. The
// transfer request does not have to be repeated.
func TestPreparedHandoverMovesOracleWhenReady(t *testing.T) {
	g := issuing(t)
	g.turn(Transfer{To: 102, Prepared: true})
	if g.m.st.Successor != 0 {
		t.Fatal("the oracle moves although its bound is far ahead")
	}
	for range 12 {
		g.tick(100 * time.Millisecond)
		g.commit()
	}
	if g.m.st.Successor != 102 {
		t.Error("the oracle stays")
	}
}

// A message makes the replica leader, and a request arrives in the same worker iteration.
func TestRequestInSameIterationAsElectionIsServed(t *testing.T) {
	g := newRig(t, userRange)
	write, written := proposal(put("a", "1"))
	g.m.lead()
	if g.turn(write); written.done != 0 {
		t.Fatalf("refused: %v", written)
	}
	g.commit()
	g.grant(100)
	if g.commit(); written.done != 1 || written.err != nil {
		t.Errorf("%v", written)
	}
}
