package rpc

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// outbox is a transport that keeps what is sent.
type outbox struct {
	sent    []*wire.Call
	replies []*wire.Reply
	refuse  bool
	before  func() // what happens after Send was called, before anything is queued
}

func (o *outbox) Send(_ base.NodeID, _ transport.Class, msgs ...wire.Message) bool {
	if o.before != nil {
		o.before()
	}
	for _, m := range msgs {
		if m.Reply != nil {
			o.replies = append(o.replies, m.Reply)
			continue
		}
		o.sent = append(o.sent, m.Call)
	}
	return !o.refuse
}

// caller is node 1, which runs nothing by itself, under a clock moved by hand.
type caller struct {
	*Peers
	out     *outbox
	clock   *clock.Manual
	share   *admission.Pool // for long answers
	answers []error
}

func newCaller(c *clock.Manual) *caller {
	out, share := &outbox{}, admission.NewPool(8<<20)
	return &caller{
		Peers: New(Options{Node: 1, Clock: c, Transport: out, Responses: share}), out: out, clock: c, share: share,
	}
}

func (c *caller) ask(to base.NodeID, m wire.Method, timeout time.Duration) (id uint64) {
	c.Call(to, m, 2, nil, timeout, func(_ []byte, err error) { c.answers = append(c.answers, err) })
	return c.out.sent[len(c.out.sent)-1].ID
}

func (c *caller) reply(from base.NodeID, id uint64) {
	c.Receive(from, []wire.Message{{Reply: &wire.Reply{ID: id}}})
}

// wants checks the answers so far by kind, 0 for success, and forgets them.
func (c *caller) wants(t *testing.T, kinds ...fault.Kind) {
	t.Helper()
	if len(c.answers) != len(kinds) {
		t.Fatalf("%d answers, not %d: %v", len(c.answers), len(kinds), c.answers)
	}
	for i, err := range c.answers {
		if fault.KindOf(err) != kinds[i] {
			t.Errorf("answer %d is %v, not of kind %v", i, err, kinds[i])
		}
	}
	c.answers = nil
}

func TestCallsCompleteOnce(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	id := c.ask(2, wire.MethodRead, time.Second)
	c.wants(t)
	c.reply(2, id)
	c.wants(t, 0)
	c.reply(2, id) // twice
	c.Lost(2)
	c.clock.Advance(time.Hour)
	c.Expire()
	c.wants(t)
}

func TestCallsTimeOut(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	slow := c.ask(2, wire.MethodRead, 2*time.Second)
	write := c.ask(3, wire.MethodPropose, time.Second)
	admin := c.ask(3, wire.MethodPlacement, time.Second)
	c.clock.Advance(time.Second) // the callee may still say why
	c.Expire()
	c.wants(t)
	c.clock.Advance(callGrace)
	c.Expire()
	c.wants(t, fault.UnknownOutcome, fault.UnknownOutcome)
	c.reply(3, write)
	c.reply(3, admin)
	c.wants(t)
	c.clock.Advance(time.Second)
	c.Expire()
	c.wants(t, fault.Unavailable)
	c.reply(2, slow)
	c.wants(t)
}

func TestPeerLost(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	read := c.ask(2, wire.MethodRead, time.Second)
	c.ask(2, wire.MethodPropose, time.Second)
	other := c.ask(3, wire.MethodRead, time.Second)
	c.Lost(2)
	c.wants(t, fault.Unavailable, fault.UnknownOutcome)
	c.reply(2, read)
	c.wants(t)
	c.reply(3, other)
	c.wants(t, 0)
}

// Calls that were queued on a failed link fail as not sent. Other pending calls are unaffected.
func TestUnsentFailsOnlyDroppedCalls(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	left := c.ask(2, wire.MethodPropose, time.Second)
	c.ask(2, wire.MethodPropose, time.Second)
	c.ask(2, wire.MethodRead, time.Second)
	var queued []wire.Message
	for _, call := range c.out.sent[1:] {
		queued = append(queued, wire.Message{Call: call})
	}
	queued = append(queued, wire.Message{Reply: &wire.Reply{ID: left}}) // the number is another node's
	queued = append(queued, wire.Message{Call: &wire.Call{ID: left}, Envelope: &wire.Envelope{From: 4, To: 2}})
	c.Unsent(3, queued)
	c.wants(t)
	c.Unsent(2, queued)
	c.wants(t, fault.Unavailable, fault.Unavailable)
	c.reply(2, queued[0].Call.ID)
	c.wants(t)
	c.Lost(2) // the first may have left with the connection
	c.wants(t, fault.UnknownOutcome)
}

// A call is registered before it is queued. If the link fails and recovers in between, the call is
// still sent. Reporting it as not sent would make the caller propose it twice.
func TestACallQueuedAfterItsLinkFailedIsNotCalledUnsent(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	c.ask(2, wire.MethodPropose, time.Second)
	c.out.before = func() { c.Unsent(2, []wire.Message{{Call: c.out.sent[0]}}) }
	second := c.ask(2, wire.MethodPropose, time.Second)
	c.wants(t, fault.Unavailable) // of the first
	c.reply(2, second)
	c.wants(t, 0)
}

// A call that was never sent fails definitely, even if it is a write.
func TestRejectedSendIsDefiniteFailure(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	c.out.refuse = true
	c.ask(2, wire.MethodPropose, time.Second)
	c.wants(t, fault.Unavailable)
}

func TestReplyOfAnotherNodeIsIgnored(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	id := c.ask(2, wire.MethodPropose, time.Second)
	c.reply(3, id)
	c.wants(t)
	c.reply(2, id)
	c.wants(t, 0)
}

// A restarted node must not mistake responses or deliveries addressed to its previous process for
// its own.
func TestCallIDsAreNotReusedAfterRestart(t *testing.T) {
	hand := clock.NewManual(1e12)
	first := newCaller(hand)
	var calls, sessions []uint64
	for range 100 {
		calls = append(calls, first.ask(2, wire.MethodTimestamps, time.Second))
		sessions = append(sessions, first.Number())
	}
	hand.Advance(time.Millisecond)
	second := newCaller(hand)
	for range 100 {
		id, session := second.ask(2, wire.MethodPropose, time.Second), second.Number()
		if id <= calls[len(calls)-1] || session <= sessions[len(sessions)-1] {
			t.Fatalf("call %d and session %d after %d and %d",
				id, session, calls[len(calls)-1], sessions[len(sessions)-1])
		}
	}
	for _, id := range calls {
		second.reply(2, id)
	}
	second.wants(t)
}

func TestCloseFailsPendingCalls(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	c.ask(2, wire.MethodRead, time.Hour)
	c.Close()
	c.wants(t, fault.Unavailable)
	c.Call(2, wire.MethodRead, 2, nil, time.Hour, func(_ []byte, err error) { c.answers = append(c.answers, err) })
	c.wants(t, fault.Stopped)
}

// Completed calls, and the memory that their callbacks reference, are not kept until their
// deadline. A pending call still fails at its deadline.
func TestCompletedCallsAreCleared(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	waiting := c.ask(2, wire.MethodReadIndex, time.Second)
	const n = 10240
	for range n {
		c.reply(2, c.ask(2, wire.MethodReadIndex, time.Minute))
	}
	if p := c.Peers.calls.pending; len(p) != 1 || p[waiting] == nil {
		t.Errorf("%d calls wait for their deadline, one is under way", len(p))
	}
	c.clock.Advance(2 * time.Second)
	c.Expire()
	if len(c.answers) != n+1 || fault.KindOf(c.answers[n]) != fault.Unavailable {
		t.Errorf("%d answers, the last is %v", len(c.answers), c.answers[len(c.answers)-1])
	}
}
