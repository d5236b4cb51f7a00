package cronos

import (
	"context"
	"errors"
	"io"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// deliveryID is the ID of a delivery over HTTP together with the names that belong to it, so that
// any node can authorize and settle the delivery.
type deliveryID struct{ id, topic, group string }

// String joins the parts with slashes, which none of them can contain.
func (d deliveryID) String() string { return d.id + "/" + d.topic + "/" + d.group }

// parseDeliveryID also returns the offset of the event.
func parseDeliveryID(text string) (d deliveryID, offset int64, err error) {
	id, names, _ := strings.Cut(text, "/")
	topic, group, _ := strings.Cut(names, "/")
	parsed, err := apimsg.ParseDeliveryID(id)
	if err != nil || catalogue.CheckName("topic", topic) != nil || catalogue.CheckName("group", group) != nil {
		return d, 0, fault.New(fault.Invalid, "%.100q is not a valid delivery_id", text).
			WithRemedy("send the delivery_id that came with the event, unchanged")
	}
	return deliveryID{id, topic, group}, int64(parsed.Position.Seq), nil
}

// ack is a request of an Ack stream, and its response.
type ack struct {
	deliveryID
	offset   int64
	nack     *string // the error text, if the request is a nack
	response cronosdb.AckResponse
}

func (a *ack) update() *almanacv1.DeliveryUpdate {
	if a.nack == nil {
		return &almanacv1.DeliveryUpdate{Id: a.id, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK}
	}
	return &almanacv1.DeliveryUpdate{Id: a.id, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_NACK, Error: *a.nack}
}

// maxWaitingAcks limits the acks that a stream has received while it commits the previous ones.
const maxWaitingAcks = 512

// Ack implements cronosdb.EventServiceServer. The acks that arrive during a commit share the next
// one. Responses have no IDs, so they are sent in the order of the requests.
func (s *eventServer) Ack(client cronosdb.EventService_AckServer) error {
	return s.serveStream(client, func(ctx context.Context) error {
		waiting := make(chan *ack, min(maxWaitingAcks, s.opts.Limits.BatchEvents-1))
		var ended error
		go func() {
			defer close(waiting)
			ended = s.receiveAcks(ctx, client, waiting)
		}()
		for {
			var batch []*ack
			select {
			case <-ctx.Done():
				return ctx.Err()
			case first, open := <-waiting:
				if !open {
					return ended
				}
				batch = append(batch, first)
			}
			for range len(waiting) {
				batch = append(batch, <-waiting)
			}
			s.settle(ctx, batch)
			for _, a := range batch {
				if err := client.Send(&a.response); err != nil {
					return err
				}
			}
		}
	})
}

// receiveAcks validates and authorizes the client's requests, until the client ends them.
func (s *eventServer) receiveAcks(ctx context.Context, client cronosdb.EventService_AckServer, to chan<- *ack) error {
	for {
		r, err := client.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		// A subscriber that acks has not stalled, however full its buffers are.
		admission.NoteProgress(ctx, time.Now())
		a := &ack{}
		if a.deliveryID, a.offset, err = parseDeliveryID(r.DeliveryId); err == nil {
			err = s.opts.Authorizer.Authorize(ctx, cronosdb.EventService_Ack_FullMethodName,
				auth.Always(rbac.OnTopic(rbac.Subscribe, a.topic)), nil)
		}
		if err != nil {
			a.response.Error = describe(err)
		} else if !r.Success { // a copy, so that the request's memory is released
			a.nack = new(strings.Clone(r.Error[:min(len(r.Error), timeline.MaxFailureError)]))
		}
		select {
		case to <- a:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// settle commits the valid acks with one request for each group, and fills in their responses.
func (s *eventServer) settle(ctx context.Context, batch []*ack) {
	byGroup := make(map[deliveryID][]*ack)
	for _, a := range batch {
		if names := (deliveryID{topic: a.topic, group: a.group}); a.response.Error == "" {
			byGroup[names] = append(byGroup[names], a)
		}
	}
	for names, acks := range byGroup {
		r := &almanacv1.UpdateDeliveriesRequest{Topic: names.topic, Group: names.group}
		for _, a := range acks {
			r.Updates = append(r.Updates, a.update())
		}
		response, err := s.opts.UpdateDeliveries(ctx, r)
		for i, a := range acks {
			result := &almanacv1.Settled{}
			if err != nil {
				result.Error = &almanacv1.Error{Message: status.Convert(err).Message()}
			} else {
				result = response.Results[i]
			}
			a.respond(result)
			s.opts.Metrics.CountAck(a.topic, a.group,
				&almanacv1.AckResult{Error: result.Error, Outcomes: []almanacv1.AckOutcome{result.Outcome}})
		}
	}
}

// ackFailures has the errors for the outcomes that leave an event unsettled.
var ackFailures = map[almanacv1.AckOutcome]string{
	almanacv1.AckOutcome_ACK_OUTCOME_UNSPECIFIED: "a transaction has locked the event; retry",
	almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND:   "the event or its consumer group no longer exists",
	almanacv1.AckOutcome_ACK_OUTCOME_WINDOW_FULL: "too many earlier events are unacknowledged; settle them, and retry",
	almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED:     "the delivery is outdated, so the event will be delivered again",
}

func (a *ack) respond(result *almanacv1.Settled) {
	r := &a.response
	if r.Error = ackFailures[result.Outcome]; result.Error != nil {
		r.Error = result.Error.Message
	}
	if r.Success = r.Error == ""; r.Success && a.nack == nil {
		r.CommittedOffset = a.offset + 1
	}
}
