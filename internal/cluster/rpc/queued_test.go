package rpc

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
)

const patientTimeout = 2 * time.Second

// forward sends a write to node 2.
func (c *caller) forward() *wire.Call {
	call := &wire.Call{Method: wire.MethodPropose}
	c.CallPatiently(transport.ClassWrites, 2, call, patientTimeout,
		func(now clock.Mono) clock.Mono { return now.Add(patientTimeout) },
		func(_ []byte, err error) { c.answers = append(c.answers, err) })
	return call
}

func (c *caller) pass(d time.Duration) {
	c.clock.Advance(d)
	c.Expire()
}

func TestReportsProlongCall(t *testing.T) {
	c, leader := newCaller(clock.NewManual(1e12)), newCaller(clock.NewManual(1e12))
	report := leader.ReportQueued(1, c.forward())
	for i := range 10 {
		if until := report(1); until != clock.Mono(1).Add(patientTimeout) {
			t.Fatalf("the leader waits until %d", until)
		}
		c.Receive(2, []wire.Message{{Call: leader.out.sent[i]}})
		c.pass(time.Second)
	}
	c.wants(t)
	c.Receive(3, []wire.Message{{Call: leader.out.sent[0]}, {Call: &wire.Call{Method: wire.MethodQueued}}})
	c.pass(patientTimeout)
	c.wants(t, fault.UnknownOutcome)
}

func TestCallInTransitWaitsWhileEarlierOnesArrive(t *testing.T) {
	c := newCaller(clock.NewManual(1e12))
	var calls []*wire.Call
	for range 12 {
		calls = append(calls, c.forward())
	}
	for _, call := range calls[1:11] { // The first call was overtaken, so it is not in transit.
		c.clock.Advance(time.Second)
		c.reply(2, call.ID)
		c.Expire()
	}
	c.wants(t, 0, 0, 0, fault.UnknownOutcome, 0, 0, 0, 0, 0, 0, 0)
	c.pass(patientTimeout + callGrace)
	c.wants(t, fault.UnknownOutcome)
}
