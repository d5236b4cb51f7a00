package events

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// settle begins to settle deliveries, and returns where their outcomes will be.
func (p *publishing) settle(batches ...timeline.SettleBatch) *[]timeline.Outcome {
	out := new([]timeline.Outcome)
	go func() {
		got, err := p.g.Settle(p.t.Context(), batches)
		if err != nil {
			p.t.Error(err)
		}
		*out = got
	}()
	synctest.Wait()
	return out
}

// settled answers the n-th command, which must be the last. It returns the command's batches.
func (p *publishing) settled(n int, outcomes ...timeline.Outcome) []timeline.SettleBatch {
	p.t.Helper()
	if len(p.tap.calls) != n+1 {
		p.t.Fatalf("%d commands were sent, not %d", len(p.tap.calls), n+1)
	}
	c, err := command.Decode(p.tap.calls[n].Body)
	if err != nil {
		p.t.Fatal(err)
	}
	p.reply(n, &wire.Reply{Body: command.EncodeResult(nil, &command.Result{Outcomes: outcomes})})
	return c.Body.(*timeline.Settle).Batches
}

// Acks that arrive while a command is in flight share the next command, which has one batch per
// group and partition. Each caller gets its own outcomes. Failures need an oracle time, so they are
// sent separately, and neither wait for acks nor delay them.
func TestAcksOfMembersShareCommands(t *testing.T) {
	bubble(t, func(t *testing.T, p *publishing) {
		acks := func(partition base.Partition, attempt uint32, seqs ...uint64) timeline.SettleBatch {
			b := timeline.SettleBatch{
				Partition: base.PartitionID{Topic: 1, Partition: partition}, Group: 7, Attempts: []uint32{attempt},
			}
			for _, seq := range seqs {
				b.Acks = append(b.Acks, base.Position{DueMS: 1, Seq: seq})
			}
			return b
		}
		alone := p.settle(acks(0, 1, 1))
		second, third := p.settle(acks(0, 1, 4, 5), acks(1, 1, 9)), p.settle(acks(0, 2, 2, 3))
		nacked := p.settle(timeline.SettleBatch{
			Partition: base.PartitionID{Topic: 1}, Group: 7,
			Failures: []timeline.Failure{
				{Position: base.Position{DueMS: 1, Seq: 6}, Kind: timeline.FailureNack, Attempt: 1},
			},
		})
		p.settled(1, timeline.Retrying)
		if !slices.Equal(*nacked, []timeline.Outcome{timeline.Retrying}) || *alone != nil {
			t.Errorf("the nack waited: %v, %v", *nacked, *alone)
		}
		p.reply(0, &wire.Reply{
			Body: command.EncodeResult(nil, &command.Result{Outcomes: []timeline.Outcome{timeline.Done}}),
		})
		got := p.settled(2, timeline.Done, timeline.Already, timeline.Full, timeline.Expired, timeline.NotFound)
		if len(got) != 2 || len(got[0].Acks) != 4 || !slices.Equal(got[0].Attempts, []uint32{1, 1, 2, 2}) ||
			len(got[1].Acks) != 1 {
			t.Errorf("the command has %+v", got)
		}
		for _, is := range []struct{ got, want []timeline.Outcome }{
			{*alone, []timeline.Outcome{timeline.Done}},
			{*second, []timeline.Outcome{timeline.Done, timeline.Already, timeline.NotFound}},
			{*third, []timeline.Outcome{timeline.Full, timeline.Expired}},
		} {
			if !slices.Equal(is.got, is.want) {
				t.Errorf("a caller got %v, not %v", is.got, is.want)
			}
		}
	})
}

// A response can arrive just as its caller stops waiting. The race detector checks that the caller
// reads no result that is being written.
func TestResponseArrivesAsTheCallerGivesUp(t *testing.T) {
	respond := func(p *publishing, cancel func(), res *command.Result) {
		synctest.Wait()
		cancel()
		p.reply(0, &wire.Reply{Body: command.EncodeResult(nil, res)})
	}
	at := base.Position{DueMS: 1, Seq: 1}
	for range 20 {
		bubble(t, func(t *testing.T, p *publishing) {
			ctx, cancel := context.WithCancel(t.Context())
			o := p.publish(ctx, "a")
			respond(p, cancel, &command.Result{
				Published: []timeline.Published{{Outcome: timeline.OutcomePublished, Position: at, Handle: at}},
			})
			if r := o.results[0]; r.Err == nil && r.Position != at {
				t.Errorf("the publish succeeded with %+v", r)
			}
		})
		bubble(t, func(t *testing.T, p *publishing) {
			ctx, cancel := context.WithCancel(t.Context())
			go func() {
				ack := timeline.SettleBatch{Partition: base.PartitionID{Topic: 1}, Group: 7, Acks: []base.Position{at}}
				if got, err := p.g.Settle(ctx, []timeline.SettleBatch{ack}); (err == nil) != (len(got) == 1) {
					t.Errorf("the ack has the outcomes %v, and the error %v", got, err)
				}
			}()
			respond(p, cancel, &command.Result{Outcomes: []timeline.Outcome{timeline.Done}})
		})
	}
}
