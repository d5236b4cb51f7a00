package session

import (
	"math"
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The cluster simulation runs the machine against real leaders. These tests fix its messages.

// driver is a machine for the partitions 0 and 1, with an open session and ten credits.
type driver struct {
	*Machine
	t *testing.T
}

func newDriver(t *testing.T, s Subscriber) *driver {
	s.Member.ID = 7
	d := &driver{s.NewMachine([]base.Partition{0, 1}, nil, ""), t}
	d.Grant(10)
	d.Open(1)
	d.exchange(wire.SessionOpened{})
	return d
}

func (d *driver) next() wire.SessionOpen { return d.NextRefresh(NoLimit(), false) }

// exchange returns the next refresh, and responds to it.
func (d *driver) exchange(response wire.SessionOpened) wire.SessionOpen {
	request := d.next()
	d.Refreshed(&request, &response)
	return request
}

// receive delivers and passes one event.
func (d *driver) receive(number uint64, p base.Partition, client string) wire.Claim {
	delivery := wire.Delivery{Partition: base.PartitionID{Partition: p}, Attempt: 1, DeadlineMS: 5000}
	delivery.Event.Position.Seq = number
	d.Deliver(number, 1, 1)
	d.Pass(number, &delivery, client)
	return ClaimOf(&delivery)
}

// reopen returns the message that opens the next session.
func (d *driver) reopen() wire.SessionOpen {
	id := d.ID()
	d.Close(true)
	d.Open(id + 1)
	return d.next()
}

func (d *driver) equal(what string, got, want any) {
	d.t.Helper()
	if !reflect.DeepEqual(got, want) {
		d.t.Errorf("%s: got %+v, want %+v", what, got, want)
	}
}

func TestLostDeliveriesAreReturnedUntilTheLeaderConfirmsThat(t *testing.T) {
	d := newDriver(t, Subscriber{})
	d.Deliver(2, 3, 1) // Two are lost, and two do not fit.
	d.equal("a late batch is expected", d.Expects(1, 0), false)
	d.equal("a refresh is needed", d.NeedsRefresh(NoLimit()), true)
	returned := []wire.Numbers{{From: 0, To: 2}, {From: 3, To: 5}}
	d.equal("the returns of a lost refresh", d.next().Returned, returned)

	repeated := d.exchange(wire.SessionOpened{Next: 6})
	d.equal("the repeated returns", repeated.Returned, returned)
	d.equal("the credits", repeated.Granted, uint64(14))
	d.equal("the returns after the response", d.next().Returned, []wire.Numbers{{From: 5, To: 6}})
}

func TestNewSessionClaimsWhatTheLeaderHasNotRecorded(t *testing.T) {
	d := newDriver(t, Subscriber{})
	d.receive(0, 0, "ann")
	running := d.receive(1, 0, "bob")
	prefetched := d.receive(2, 0, "bob")
	d.subscriber.Take(2)
	refresh := d.exchange(wire.SessionOpened{Next: 3, Recorded: 1})
	d.equal("the takers", refresh.Takers, []wire.Taker{{Below: 1, Name: "ann"}, {Below: 2, Name: "bob"}})

	opening := d.reopen()
	d.equal("the claims", opening.Claims, []wire.Claim{running, prefetched})
	d.equal("the taken claims", opening.Taken, uint64(1))
	d.equal("the claims and the unused credits", opening.Granted, uint64(2+7))
	d.equal("it is a refresh", opening.Refresh, false)
	d.equal("a batch of the old session is expected", d.Expects(1, 3), false)
	d.equal("the client has prefetched events", d.HasPrefetched(), true)
}

func TestSplitDividesTheClaimsAndTheWindow(t *testing.T) {
	d := newDriver(t, Subscriber{Window: 8})
	left := d.receive(0, 0, "")
	right := d.receive(1, 1, "")
	d.Close(true)
	rest := &driver{d.Split(1), t}
	for claim, half := range map[wire.Claim]*driver{left: d, right: rest} {
		opening := half.reopen()
		d.equal("the claims", opening.Claims, []wire.Claim{claim})
		d.equal("the partitions", opening.Partitions, []base.Partition{claim.Partition})
		d.equal("the window", opening.Window, uint32(4))
	}
}

func TestReceiptNeedsTheResponseToItsOwnRefresh(t *testing.T) {
	d := newDriver(t, Subscriber{Member: wire.Member{Kind: timeline.PollingMember}})
	var results []bool
	poll := func(number uint64) wire.Claim {
		claim := d.receive(number, 0, "")
		d.subscriber.Take(1)
		d.RequestReceipt(number, func(confirmed bool) { results = append(results, confirmed) })
		return claim
	}
	first := poll(0)
	request := d.next()
	poll(1)
	d.Refreshed(&request, &wire.SessionOpened{Next: 2})
	d.equal("the receipts after the response", results, []bool{true})

	closing := d.Close(true)
	d.equal("the receipts after the close", results, []bool{true, false})
	d.equal("the returns", closing.Returned, []wire.Numbers{{From: 1, To: 2}, {From: 2, To: math.MaxUint64}})
	d.equal("the claims", d.reopen().Claims, []wire.Claim{first})
}

func TestLimitWithholdsCredits(t *testing.T) {
	d := newDriver(t, Subscriber{})
	d.Grant(10)
	d.Deliver(0, 4, 4)
	granted := func(limit Limit) uint64 { return d.NextRefresh(limit, false).Granted }
	d.equal("below the leader's credits", granted(Limit{Ahead: 1, Total: 100}), uint64(10))
	d.equal("by the total", granted(Limit{Ahead: 100, Total: 12}), uint64(12))
	d.equal("by the buffer", granted(Limit{Ahead: 15, Total: 100}), uint64(15))
	d.equal("revoked", granted(Limit{Revoke: true}), uint64(4))
	d.DropWithheldCredits(Limit{Ahead: 5, Total: 100})
	d.equal("after the drop", granted(NoLimit()), uint64(5))
}

func TestResponseDoesNotReviveASession(t *testing.T) {
	d := newDriver(t, Subscriber{})
	request := d.next()
	d.End(1)
	d.Refreshed(&request, &wire.SessionOpened{})
	d.equal("the session has ended", d.Ended(), true)

	d.reopen()
	_, current := d.Refreshed(&request, &wire.SessionOpened{Next: 5})
	d.equal("the old response counts", current, false)
	d.equal("the old end counts", d.End(1), false)
	d.equal("the new session is untouched", d.Expects(2, 0), true)
}

func TestMessagesOfARoamingMemberHaveAllFields(t *testing.T) {
	d := newDriver(t, Subscriber{Returns: true})
	d.receive(0, 0, "")
	d.subscriber.Take(1)
	closing := d.Close(true)
	d.Open(2)
	opening := d.NextRefresh(NoLimit(), true)
	extension := []wire.Claim{{}}
	d.subscriber.Extend(extension)
	for field, sent := range map[string]bool{
		"Heartbeat":    opening.Heartbeat != 0,
		"Taken":        closing.Taken != wire.AllTaken,
		"Member":       opening.Member.ID != 0,
		"Claims":       len(opening.Claims) > 0,
		"Keep":         closing.Keep,
		"Kind":         opening.Member.Roams(),
		"ExtendMS":     len(opening.Claims) > 0 && opening.Claims[0].ExtendMS != 0,
		"ClientSilent": opening.ClientSilent,
		"Sequence":     extension[0].Sequence != 0,
	} {
		if !sent {
			t.Errorf("%s is not sent", field)
		}
	}
}

func TestForecastFollowsTheResponse(t *testing.T) {
	d := newDriver(t, Subscriber{})
	d.Grant(1)
	var got []Forecast
	for _, response := range []wire.SessionOpened{{}, {More: true}, {Next: 11}} {
		request := d.next()
		forecast, _ := d.Refreshed(&request, &response)
		got = append(got, forecast)
	}
	d.equal("the forecasts", got, []Forecast{OutOfEvents, MoreEvents, OutOfCredits})
}
