package client

import (
	"cmp"
	"context"
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// SignalOutcome is the result of sending a signal.
type SignalOutcome string

// These are the outcomes of [Events.SendSignal].
const (
	SignalSent      SignalOutcome = "sent"
	SignalDuplicate SignalOutcome = "duplicate" // the name is taken, and keeps its value; never for a workflow
)

var signalOutcomes = map[almanacv1.RecordOutcome]SignalOutcome{
	almanacv1.RecordOutcome_RECORD_OUTCOME_DONE:      SignalSent,
	almanacv1.RecordOutcome_RECORD_OUTCOME_DUPLICATE: SignalDuplicate,
}

// SendSignal stores a value as JSON for the jobs of an event. [Receive] returns it, whether the
// wait begins before or after the signal. It fails with ReasonNotFound if the event does not exist,
// and with ReasonInvalid if it is cancelled, or all groups have finished it.
func (e *Events) SendSignal(
	ctx context.Context, topic string, event EventRef, name string, value any,
) (SignalOutcome, error) {
	if err := checkSignal(ctx, name); err != nil {
		return "", err
	}
	request, err := signalRequest(topic, &event, name, value)
	if err != nil {
		return "", err
	}
	outcome, err := e.c.Records.Signal(ctx, request)
	if outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_LATE {
		return "", &Error{
			Reason:  ReasonInvalid,
			Message: fmt.Sprintf("the signal %q was not stored, because its job has ended", name),
			Remedy:  "handle this error as a signal that has come too late, or use SignalOrStart",
		}
	}
	return signalOutcomes[outcome], err
}

// SendSignalBytes is like [Tx.SendSignal] for a value that is already encoded. It stores the bytes
// unchanged, and no bytes stand for a signal without a value.
func (tx *Tx) SendSignalBytes(topic string, event EventRef, name string, value []byte) error {
	return tx.ForwardSignal(topic, event, name, value, time.Time{})
}

// ForwardSignal is like [Tx.SendSignalBytes] for a signal that has waited elsewhere since it was
// sent. It beats a later timeout, unless a worker has already stored that.
func (tx *Tx) ForwardSignal(topic string, event EventRef, name string, value []byte, sent time.Time) error {
	if err := checkSignal(context.Background(), name); err != nil {
		return err
	}
	r := &almanacv1.RecordsSignalRequest{Topic: topic, Event: event.proto(), Name: name, Value: value}
	if !sent.IsZero() {
		r.SentMs = max(sent.UnixMilli(), 1) // Almanac has no times before 1970.
	}
	return tx.addEventOp(1, rpcerr.CheckText(r),
		txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Signal{Signal: r}}})
}

// SendSignal does what [Events.SendSignal] does, when the transaction commits. If the event does
// not exist or its job has ended, Update fails with ReasonItemRefused. In the second case, the
// refusal has the answer "late". A duplicate signal is no failure.
func (tx *Tx) SendSignal(topic string, event EventRef, name string, value any) error {
	if err := checkSignal(context.Background(), name); err != nil {
		return err
	}
	r, err := signalRequest(topic, &event, name, value)
	return tx.addEventOp(1, cmp.Or(rpcerr.FromStatus(err), rpcerr.CheckText(r)),
		txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Signal{Signal: r}}})
}

func signalRequest(topic string, event *EventRef, name string, value any) (*almanacv1.RecordsSignalRequest, error) {
	data, err := encodeValue(fmt.Sprintf("the value of signal %q", name), value, maxValueBytes)
	return &almanacv1.RecordsSignalRequest{Topic: topic, Event: event.proto(), Name: name, Value: data}, err
}
