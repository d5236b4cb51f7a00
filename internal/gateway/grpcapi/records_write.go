package grpcapi

import (
	"cmp"
	"context"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Write implements almanacv1.RecordsServer.
func (s *recordsServer) Write(
	ctx context.Context, r *almanacv1.RecordsWriteRequest,
) (*almanacv1.RecordsWriteResponse, error) {
	ctx, cancel := s.deliveries.untilIsolated(ctx)
	defer cancel()
	resp, err := s.write(ctx, r)
	// Some writes may have taken effect, but all are idempotent.
	return resp, s.status(subscription.IsolationOr(ctx, err))
}

func (s *recordsServer) write(
	ctx context.Context, r *almanacv1.RecordsWriteRequest,
) (*almanacv1.RecordsWriteResponse, error) {
	if err := checkJobCount(len(r.Writes)); err != nil {
		return nil, err
	}
	all := make([]events.RecordWrite, len(r.Writes))
	for i, m := range r.Writes {
		all[i].RecordWrite, all[i].Err = recordWriteOf(m)
	}
	valid, err := s.ownWrites(ctx, membership{r.Topic, r.Group}, all)
	if err != nil {
		return nil, err
	}
	s.records.WriteRecords(ctx, valid)
	resp := &almanacv1.RecordsWriteResponse{Results: make([]*almanacv1.RecordWritten, len(all))}
	for i := range all {
		s.wakeAfterChildren(ctx, &all[i], r.Writes[i].GetSuspension().GetChildren())
		if err := cmp.Or(all[i].Err, outcomeError(all[i].Outcome)); err != nil {
			resp.Results[i] = &almanacv1.RecordWritten{Error: s.message(err)}
		} else {
			resp.Results[i] = &almanacv1.RecordWritten{Outcome: recordOutcome(all[i].Outcome)}
		}
	}
	return resp, nil
}

// ownWrites returns the valid writes for deliveries to the group, which the caller's permissions
// name. It fails the writes of other groups.
func (s *recordsServer) ownWrites(
	ctx context.Context, m membership, all []events.RecordWrite,
) (own []*events.RecordWrite, err error) {
	ids, known := s.deliveries.receivers.known.get(m)
	foreign := func(w events.RecordWrite) bool { return w.Err == nil && ids != groupIDs{w.Partition.Topic, w.Group} }
	if !known || slices.ContainsFunc(all, foreign) {
		ids, err = s.deliveries.lookUpGroup(ctx, m)
		if err != nil {
			return nil, err
		}
	}
	for i := range all {
		if foreign(all[i]) {
			all[i].Err = errForeignDelivery()
		} else if all[i].Err == nil {
			own = append(own, &all[i])
		}
	}
	return own, nil
}

var recordOutcomes = map[timeline.Outcome]almanacv1.RecordOutcome{
	timeline.Done:      almanacv1.RecordOutcome_RECORD_OUTCOME_DONE,
	timeline.Retrying:  almanacv1.RecordOutcome_RECORD_OUTCOME_DONE,
	timeline.Duplicate: almanacv1.RecordOutcome_RECORD_OUTCOME_DUPLICATE,
	timeline.Waiting:   almanacv1.RecordOutcome_RECORD_OUTCOME_WAITING,
	timeline.Elapsed:   almanacv1.RecordOutcome_RECORD_OUTCOME_ELAPSED,
	timeline.Signalled: almanacv1.RecordOutcome_RECORD_OUTCOME_SIGNALLED,
	timeline.Restarted: almanacv1.RecordOutcome_RECORD_OUTCOME_RESTARTED,
	timeline.UpToDate:  almanacv1.RecordOutcome_RECORD_OUTCOME_UP_TO_DATE,
	timeline.OverLimit: almanacv1.RecordOutcome_RECORD_OUTCOME_UNSPECIFIED,
}

func recordOutcome(o timeline.Outcome) almanacv1.RecordOutcome {
	if outcome, ok := recordOutcomes[o]; ok {
		return outcome
	}
	return almanacv1.RecordOutcome_RECORD_OUTCOME_LATE
}

func recordOutcomeName(n uint8) string { return recordOutcome(timeline.Outcome(n)).String() }

// outcomeError returns nil unless the API reports an outcome as an error.
func outcomeError(o timeline.Outcome) error {
	switch o {
	case timeline.OverLimit:
		return timeline.ErrOverLimit()
	case timeline.NotCancelling:
		return fault.New(fault.Invalid, "cannot end the job as cancelled, because it was not asked to cancel")
	case timeline.SignalsShared:
		return timeline.ErrSignalsShared()
	case timeline.SignalsUnread:
		return timeline.ErrSignalsUnread()
	case timeline.Full:
		return fault.New(fault.Busy, "the group's window of out-of-order acks is full").WithRemedy("retry shortly")
	}
	return nil
}

// recordFields lists the fields that each action uses.
var recordFields = map[almanacv1.RecordAction]struct {
	name, duration, awaited bool
	valueBytes              int
}{
	almanacv1.RecordAction_RECORD_ACTION_STEP:     {name: true, valueBytes: timeline.MaxValueBytes},
	almanacv1.RecordAction_RECORD_ACTION_SLEEP:    {name: true, duration: true},
	almanacv1.RecordAction_RECORD_ACTION_WAIT:     {name: true, duration: true},
	almanacv1.RecordAction_RECORD_ACTION_SUSPEND:  {awaited: true, duration: true},
	almanacv1.RecordAction_RECORD_ACTION_PROGRESS: {valueBytes: timeline.MaxProgressBytes},
	almanacv1.RecordAction_RECORD_ACTION_FINISH:   {valueBytes: timeline.MaxValueBytes},
	almanacv1.RecordAction_RECORD_ACTION_CANCEL:   {},
	almanacv1.RecordAction_RECORD_ACTION_RESTART:  {valueBytes: timeline.MaxValueBytes},
}

func recordWriteOf(m *almanacv1.RecordWrite) (timeline.RecordWrite, error) {
	id, err := apimsg.ParseDeliveryID(m.GetDeliveryId())
	if err != nil {
		return timeline.RecordWrite{}, err
	}
	w := timeline.RecordWrite{
		Partition: id.Partition, Action: recordActionOf(m), Event: timeline.Ref{Position: id.Position},
		Group: id.Group, Generation: id.Generation, Attempt: id.Attempt, Member: id.Member.ID,
		Name: m.Name, HasValue: m.Value != nil, Value: m.Value, DurationMS: timeline.Forever, Awaited: m.Awaited,
		KnownSignals: m.KnownSignals, WithStep: suspendsWithStep(m),
	}
	if m.DurationMs != nil {
		w.DurationMS = *m.DurationMs
	}
	if s := m.Suspension; s != nil {
		w.Suspension = timeline.Suspension{
			Steps: s.Steps, Signals: s.Signals, Cancelling: s.Cancelling, UntilMS: s.UntilMs,
		}
	}
	if f := m.Finish; f != nil {
		w.Finish = &timeline.Finish{Run: f.Run, Signals: f.Signals}
	}
	if m.Action == almanacv1.RecordAction_RECORD_ACTION_RESTART {
		w.Rewrite = &timeline.Rewrite{
			Seen: m.Restart.GetSteps(), Entries: [][]byte{m.Value}, Signals: m.Restart.GetSignals(),
		}
		w.HasValue = false
		w.Value = nil
	}
	return w, checkRecordWrite(m)
}

// recordActionOf converts the action of a valid write. Those of workflows change their numbers.
func recordActionOf(m *almanacv1.RecordWrite) timeline.RecordAction {
	switch {
	case m.Action == almanacv1.RecordAction_RECORD_ACTION_CANCEL:
		return timeline.ActionCancel
	case m.Action == almanacv1.RecordAction_RECORD_ACTION_RESTART:
		return timeline.ActionRewrite
	case m.Suspension != nil:
		return timeline.ActionSuspendWorkflow
	}
	return timeline.RecordAction(m.Action)
}

func suspendsWithStep(m *almanacv1.RecordWrite) bool {
	return m.Action == almanacv1.RecordAction_RECORD_ACTION_SUSPEND && m.Suspension != nil && m.Name != ""
}

func checkRecordWrite(m *almanacv1.RecordWrite) error {
	uses, known := recordFields[m.Action]
	if suspendsWithStep(m) {
		uses.name = true
		uses.valueBytes = timeline.MaxValueBytes
	}
	restarts := m.Action == almanacv1.RecordAction_RECORD_ACTION_RESTART
	switch {
	case !known:
		return fault.New(fault.Invalid, "the write has no valid action").
			WithRemedy("use step, sleep, wait, suspend, progress, finish, cancel or restart")
	case m.Name != "" && !uses.name, m.Value != nil && uses.valueBytes == 0,
		m.DurationMs != nil && !uses.duration, len(m.Awaited) > 0 && !uses.awaited,
		m.Suspension != nil && !uses.awaited, m.Restart != nil && !restarts,
		m.KnownSignals != nil && m.Action != almanacv1.RecordAction_RECORD_ACTION_STEP,
		m.Finish != nil && m.Action != almanacv1.RecordAction_RECORD_ACTION_FINISH:
		return fault.New(fault.Invalid, "the write sets a field that %v does not use", m.Action)
	case m.GetDurationMs() < 0 || m.GetDurationMs() > timeline.MaxWaitMS:
		return fault.New(fault.Invalid, "the duration is %d ms, but must be between 0 and 365 days", *m.DurationMs)
	case m.DurationMs == nil && m.Action == almanacv1.RecordAction_RECORD_ACTION_SLEEP:
		return fault.New(fault.Invalid, "a sleep needs a duration")
	case m.Suspension != nil && (m.DurationMs != nil || len(m.Awaited) > 0):
		return fault.New(fault.Invalid, "the suspension of a workflow cannot have a duration or awaited names")
	case m.Suspension.GetUntilMs() < 0:
		return fault.New(fault.Invalid, "until_ms is %d, but must not be negative", m.Suspension.UntilMs)
	case m.DurationMs == nil && uses.awaited && len(m.Awaited) == 0 && m.Suspension == nil:
		return fault.New(fault.Invalid, "a suspension needs a duration, or the names that it awaits")
	case restarts && (m.Restart == nil || len(m.Value) == 0):
		return fault.New(fault.Invalid, "a restart needs the fields restart and value")
	case len(m.Awaited) > timeline.MaxEntries, len(m.Restart.GetSignals()) > timeline.MaxEntries,
		len(m.Finish.GetSignals()) > timeline.MaxEntries:
		return timeline.ErrOverLimit()
	}
	err := checkRecordValue(m.Value, uses.valueBytes)
	if uses.name {
		err = cmp.Or(err, checkStepName(m.Name))
	}
	for _, name := range m.Awaited {
		err = cmp.Or(err, checkStepName(name))
	}
	return err
}

func checkStepName(name string) error {
	if name != "" && len(name) <= timeline.MaxNameBytes {
		return nil
	}
	return fault.New(fault.Invalid, "the name of a step or signal has %d bytes, but must have 1 to %d",
		len(name), timeline.MaxNameBytes)
}

func checkRecordValue(value []byte, limit int) error {
	if len(value) <= limit {
		return nil
	}
	return fault.New(fault.TooLarge, "the value has %d bytes, which exceeds the limit of %d KiB",
		len(value), limit>>10).WithRemedy("store the value elsewhere, and keep only a reference to it")
}

// Signal implements almanacv1.RecordsServer.
func (s *recordsServer) Signal(
	ctx context.Context, r *almanacv1.RecordsSignalRequest,
) (*almanacv1.RecordsSignalResponse, error) {
	signal, invalid := signalOf(r)
	by, err := attemptOf(r.RequestId)
	if err := cmp.Or(invalid, err); err != nil {
		return nil, s.status(err)
	}
	if len(r.Start) > 0 {
		if err := checkStart(r.Start); err != nil {
			return nil, s.status(err)
		}
		signal.Start = r.Start
	}
	signal.Event.Resent = by.IsRetry
	outcome, err := s.records.SendSignal(ctx, by.Request, r.Topic, signal)
	if err == nil && outcome == timeline.NotFound {
		err = fault.New(fault.NotFound, "cannot send the signal: topic %q has no such event", r.Topic).
			WithRemedy("check the event's message ID and its ordering key")
	}
	resp := &almanacv1.RecordsSignalResponse{Outcome: recordOutcome(outcome)}
	return resp, s.status(cmp.Or(err, outcomeError(outcome)))
}

func checkStart(start []byte) error {
	if len(start) > history.MaxStartBytes {
		return fault.New(fault.TooLarge, "the signal's start has %d bytes, which exceeds the limit of %d KiB",
			len(start), history.MaxStartBytes>>10).WithRemedy("give the workflow smaller arguments")
	}
	if err := history.CheckStart(start); err != nil {
		return fault.New(fault.Invalid, "the signal's start is invalid: %v", err)
	}
	return nil
}

// signalOp converts a transaction's signal.
func signalOp(r *almanacv1.RecordsSignalRequest) (*events.Signal, error) {
	if len(r.GetStart()) > 0 {
		return nil, fault.New(fault.Invalid, "a signal in a transaction cannot have a start")
	}
	return signalOf(r)
}

func signalOf(r *almanacv1.RecordsSignalRequest) (*events.Signal, error) {
	if r.GetSentMs() < 0 {
		return nil, fault.New(fault.Invalid, "sent_ms must not be negative")
	}
	ref, err := eventRef(r.GetEvent())
	err = cmp.Or(catalogue.CheckName("topic", r.GetTopic()), err,
		checkStepName(r.GetName()), checkRecordValue(r.GetValue(), timeline.MaxValueBytes))
	return &events.Signal{Event: ref, Name: r.GetName(), Value: r.GetValue(), SentMS: r.GetSentMs()}, err
}

// stepOp converts a transaction's step.
func stepOp(r *almanacv1.TxnStep) (events.Op, error) {
	w, err := recordWriteOf(&almanacv1.RecordWrite{
		DeliveryId: r.GetDeliveryId(), Action: almanacv1.RecordAction_RECORD_ACTION_STEP,
		Name: r.GetName(), Value: r.GetValue(),
	})
	op := events.Op{Topic: r.GetTopic(), Group: r.GetGroup(), TopicID: w.Partition.Topic, GroupID: w.Group, Step: &w}
	if err == nil && (op.TopicID == 0 || op.GroupID == 0) { // An Op does not check IDs that are 0.
		err = errForeignDelivery()
	}
	return op, cmp.Or(catalogue.CheckName("topic", op.Topic), err)
}
