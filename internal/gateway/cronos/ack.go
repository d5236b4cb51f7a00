package cronos

import (
	"cmp"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// ack is a request of an Ack stream, and its response.
type ack struct {
	deliveryID
	nack     *string // the error text, if the request is a nack
	response cronosdb.AckResponse
	mayWait  bool // no delivery waits for the commit
}

// noCheckpoint is the committed offset of every response. A client saves any other value, and later
// starts there. The lowest unfinished offset can belong to an event with any due time, so only a
// scan of the partition could find it.
const noCheckpoint = -1

func (a *ack) update(id apimsg.DeliveryID) *almanacv1.DeliveryUpdate {
	u := &almanacv1.DeliveryUpdate{Id: id.String(), Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK}
	if a.nack != nil {
		u.Action = almanacv1.DeliveryAction_DELIVERY_ACTION_NACK
		u.Error = *a.nack
	}
	return u
}

const (
	// maxWaitingAcks limits the acks that a stream has received while it commits the previous ones.
	maxWaitingAcks = 512
	// A commit of minBusyEvents shows a busy stream, whose next acks may wait for gatherDelay.
	minBusyEvents = 32
	gatherDelay   = 20 * time.Millisecond
)

// Ack implements cronosdb.EventServiceServer. The acks that arrive during a commit share the next
// one. Responses have no IDs, so they are sent in the order of the requests.
func (s *eventServer) Ack(client cronosdb.EventService_AckServer) error {
	return s.serveStream(client, func(ctx context.Context) error {
		waiting := make(chan *ack, maxWaitingAcks)
		var ended error
		go func() {
			defer close(waiting)
			ended = s.receiveAcks(ctx, client, waiting)
		}()
		for busy := false; ; {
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
			if busy {
				batch = gather(ctx, batch, waiting)
			}
			for range len(waiting) {
				batch = append(batch, <-waiting)
			}
			// A client that leaves has still processed these events.
			s.settle(s.stopping, batch)
			busy = isBusy(batch, len(waiting))
			for _, a := range batch {
				if err := client.Send(&a.response); err != nil {
					return err
				}
			}
		}
	})
}

// isBusy reports whether the next acks of a stream should wait for others. That saves commits, and
// delays nothing if the client does not wait for its responses, nor any delivery for the commit.
func isBusy(committed []*ack, waiting int) bool {
	events := 0
	for _, a := range committed {
		if !a.mayWait {
			return false
		}
		events += 1 + len(a.others)
	}
	return events >= minBusyEvents && len(committed)+waiting > 1
}

// gather adds the acks that arrive within gatherDelay.
func gather(ctx context.Context, batch []*ack, waiting <-chan *ack) []*ack {
	timeout := time.After(gatherDelay)
	for len(batch) < maxWaitingAcks {
		select {
		case <-ctx.Done():
			return batch
		case <-timeout:
			return batch
		case a, open := <-waiting:
			if !open {
				return batch
			}
			batch = append(batch, a)
		}
	}
	return batch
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
		a.response.CommittedOffset = noCheckpoint
		a.deliveryID, err = parseDeliveryID(r.DeliveryId)
		if err == nil {
			err = s.opts.Authorizer.Authorize(ctx, cronosdb.EventService_Ack_FullMethodName,
				auth.Always(rbac.OnTopic(rbac.Subscribe, a.topic)), nil)
		}
		if err != nil {
			a.response.Error = describe(err)
		} else if !r.Success { // a copy, so that the request's memory is released
			a.nack = new(strings.Clone(r.Error[:min(len(r.Error), timeline.MaxFailureError)]))
		}
		if m := s.members.find(&a.deliveryID); err == nil && m != nil {
			m.freeWindow(&a.deliveryID)
			a.mayWait = m.unconstrained
		}
		select {
		case to <- a:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// settle commits the valid acks, and fills in their responses.
func (s *eventServer) settle(ctx context.Context, batch []*ack) {
	byGroup := make(map[groupName][]*ack)
	for _, a := range batch {
		if a.response.Error == "" {
			byGroup[a.groupName] = append(byGroup[a.groupName], a)
		}
	}
	for name, acks := range byGroup {
		var updates []*almanacv1.DeliveryUpdate
		for _, a := range acks {
			for id := range a.all() {
				updates = append(updates, a.update(id))
			}
		}
		results := s.updateDeliveries(ctx, name, updates)
		for _, a := range acks {
			n := 1 + len(a.others)
			a.respond(results[:n])
			results = results[n:]
		}
	}
}

// updateDeliveries returns one result for each update.
func (s *eventServer) updateDeliveries(
	ctx context.Context, name groupName, updates []*almanacv1.DeliveryUpdate,
) (results []*almanacv1.Settled) {
	for some := range slices.Chunk(updates, s.opts.Limits.BatchEvents) {
		response, err := s.opts.UpdateDeliveries(ctx,
			&almanacv1.UpdateDeliveriesRequest{Topic: name.topic, Group: name.group, Updates: some})
		if err != nil {
			failed := &almanacv1.Settled{Error: &almanacv1.Error{Message: status.Convert(err).Message()}}
			results = append(results, slices.Repeat([]*almanacv1.Settled{failed}, len(some))...)
		} else {
			results = append(results, response.Results...)
		}
	}
	s.opts.Metrics.CountSettled(name.topic, name.group, results)
	return results
}

// ackFailures has the errors for the outcomes that leave an event unsettled.
var ackFailures = map[almanacv1.AckOutcome]string{
	almanacv1.AckOutcome_ACK_OUTCOME_UNSPECIFIED: "a transaction has locked the event; retry",
	almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND:   "the event or its consumer group no longer exists",
	almanacv1.AckOutcome_ACK_OUTCOME_WINDOW_FULL: "too many earlier events are unacknowledged; settle them, and retry",
	almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED:     "the delivery is outdated, so the event will be delivered again",
}

// respond reports the first failure among the results of the request's events.
func (a *ack) respond(results []*almanacv1.Settled) {
	r := &a.response
	for _, result := range results {
		r.Error = cmp.Or(r.Error, result.Error.GetMessage(), ackFailures[result.Outcome])
	}
	r.Success = r.Error == ""
}
