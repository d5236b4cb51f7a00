package subscriber

import (
	"context"
	"testing"
	"testing/synctest"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// stalledAck is a member that sends one ack, to a range that never responds.
type stalledAck struct {
	idleMember
	sent bool
}

func (m *stalledAck) Topic() catalogue.Topic { return catalogue.Topic{Partitions: 1} }

func (m *stalledAck) RangeOf(context.Context, base.PartitionID) (base.RangeID, error) { return 1, nil }

func (m *stalledAck) Settle(ctx context.Context, _ []timeline.SettleBatch) ([]timeline.Outcome, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func (m *stalledAck) Recv() (*almanacv1.SubscribeRequest, error) {
	if m.sent {
		return m.idleMember.Recv()
	}
	m.sent = true
	acks := &almanacv1.SubscribeAcks{Acks: []*almanacv1.Ack{{AckId: 1, Positions: []*almanacv1.Position{{DueMs: 1}}}}}
	return &almanacv1.SubscribeRequest{Request: &almanacv1.SubscribeRequest_Acks{Acks: acks}}, nil
}

func TestAckCanBeRepeatedAfterTheNodeEndsItsStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stopping, isolate := context.WithCancelCause(t.Context())
		go func() {
			synctest.Wait()
			isolate(fault.New(fault.Unavailable, "the node is isolated"))
		}()
		var got fault.Kind
		m := &stalledAck{idleMember: idleMember{ctx: t.Context()}}
		o := Options{Events: m, Stopping: stopping, Message: func(err error) *almanacv1.Error {
			got = apimsg.AsFault(err).Kind
			return &almanacv1.Error{}
		}}
		_ = Serve(o, m, &almanacv1.SubscribeOpen{TellsTaken: true}, SizeLimit{}, m)
		if got != fault.Unavailable {
			t.Errorf("the ack failed with %v", got)
		}
	})
}
