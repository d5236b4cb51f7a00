package timeline

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// WriteRecords is the command that changes the records of jobs in one range. Each of its writes is
// idempotent.
type WriteRecords struct {
	Writes []RecordWrite
}

// RecordAction is the kind of a RecordWrite. The values are stored on disk.
type RecordAction uint8

// These are the actions. The API describes them.
const (
	ActionStep RecordAction = iota + 1
	ActionSleep
	ActionWait
	ActionSuspend
	ActionProgress
	ActionFinish
	ActionSignal
	ActionSuspendWorkflow
	ActionCancel
	ActionRewrite
	ActionWake // only a gateway sends it, from WakeLevel
)

func (a RecordAction) acks() bool { return a == ActionFinish || a == ActionCancel }

func (a RecordAction) suspends() bool { return a == ActionSuspend || a == ActionSuspendWorkflow }

// Forever is the RecordWrite.DurationMS of a wait or a suspension without a time limit.
const Forever = -1

// RecordWrite is one change to a job's record, or a signal.
type RecordWrite struct {
	Partition base.PartitionID
	Action    RecordAction
	Event     Ref // only a signal may use a message ID or a handle

	// These fields come from the delivery. A signal has only a Sender.
	Group      base.GroupID
	Generation uint64
	Attempt    uint32
	Member     uint64
	Sender     base.RequestID

	Name       string
	HasValue   bool // tells an empty result from none
	Value      []byte
	DurationMS int64
	Awaited    []string
	Suspension Suspension // for ActionSuspendWorkflow; ActionWake has only its UntilMS
	Rewrite    *Rewrite   // for ActionRewrite
	SentMS     int64      // for ActionSignal; 0 if the signal counts from its arrival

	// These fields are optional, and require CombinedWritesLevel.
	KnownSignals *uint32 // for ActionStep; it allows the outcome UpToDate
	WithStep     bool    // for ActionSuspendWorkflow, which then first stores Value under Name

	// The remaining fields are optional, and require UnreadSignalsLevel.
	Finish *Finish // for ActionFinish
	// Start is for ActionSignal. If the workflow returns before it has read the signal, it starts
	// again with these arguments, which have passed history.CheckStart.
	Start []byte

	// Execution is for a write that ends its delivery. The leader sets it, from AttemptsLevel. A
	// transaction's step has none, so AppendRecordWrite omits it.
	Execution Execution
}

// EndsDelivery reports whether the write is a worker's answer to its delivery.
func (w *RecordWrite) EndsDelivery() bool {
	return w.Action.acks() || w.Action.suspends() || (w.Action == ActionRewrite && !w.rewinds())
}

// Weight estimates the write's size in memory, in bytes.
func (w *RecordWrite) Weight() int {
	contents := len(w.Event.MessageID) + len(w.Name) + len(w.Value) + len(w.Start)
	for _, name := range w.Awaited {
		contents += len(name)
	}
	if w.Rewrite != nil {
		contents += w.Rewrite.weight()
	}
	if w.Finish != nil {
		contents += 4 * len(w.Finish.Signals)
	}
	return Weight(contents, 1+len(w.Awaited))
}

// RecordEffects tells the leader what writes have done to deliveries.
type RecordEffects struct {
	// Settle has the acks and snoozes that the writes have made, and Outcomes their outcomes.
	Settle   Settle
	Outcomes []Outcome
	// Retries lists the other entries of retry lists that have changed.
	Retries []JobAt
	// Cancelled has an element for each of the acks that has ended a cancelling workflow.
	Cancelled []CancelResults
}

// JobAt identifies a job by its position.
type JobAt struct {
	GroupPartition
	Position base.Position
}

// ApplyWriteRecords returns one outcome for each write. An ack or a suspension has those of
// ApplySettle, and so does any write of a delivery that has ended. The command must have advanced
// the clock to the oracle's time. Every error is fatal.
func ApplyWriteRecords(env Env, c *WriteRecords) ([]Outcome, RecordEffects, error) {
	w := newRecordWriter(env, 0)
	outcomes, err := w.apply(c.Writes)
	return outcomes, w.effects, fatal(err)
}

// recordWriter applies the writes of one command or transaction.
type recordWriter struct {
	Env
	committed base.Timestamp // set if a transaction has validated and committed the writes
	effects   RecordEffects
}

func newRecordWriter(env Env, committed base.Timestamp) recordWriter {
	// A transaction can bring a write to a range whose level lags. Records imply these rules.
	env.rules.longLists = true
	env.rules.retryDetails = true
	// A workflow that restarts has begun its work, even if it has no step yet.
	env.rules.jobHeaders = false
	return recordWriter{Env: env, committed: committed}
}

// pendingWrite is a write with the place of its outcome.
type pendingWrite struct {
	*RecordWrite
	outcome *Outcome
	record  *jobRecord // nil if the job has ended
	event   *Event     // for the record to keep; read before the ack, which may delete the last copy
}

func compareBatches(a, b pendingWrite) int {
	return cmp.Or(cmp.Compare(a.Partition.Partition, b.Partition.Partition), cmp.Compare(a.Group, b.Group),
		cmp.Compare(a.Generation, b.Generation), compareBools(a.rewinds(), b.rewinds()))
}

func compareBools(a, b bool) int { return cmp.Compare(codec.Flag(1, a), codec.Flag(1, b)) }

func (w *recordWriter) apply(writes []RecordWrite) (outcomes []Outcome, err error) {
	outcomes = make([]Outcome, len(writes))
	pending := make([]pendingWrite, 0, len(writes))
	for i := range writes {
		if writes[i].Action != ActionSignal {
			pending = append(pending, pendingWrite{RecordWrite: &writes[i], outcome: &outcomes[i]})
			continue
		}
		outcomes[i], err = w.signal(&writes[i])
		if err != nil {
			return nil, err
		}
	}
	slices.SortStableFunc(pending, compareBatches)
	for len(pending) > 0 {
		n := 1
		for n < len(pending) && compareBatches(pending[0], pending[n]) == 0 {
			n++
		}
		if err := w.applyBatch(pending[:n]); err != nil {
			return nil, err
		}
		pending = pending[n:]
	}
	for i := range writes {
		if writes[i].Action != ActionCancel || outcomes[i] != Done {
			continue
		}
		if err := w.completeCancel(&writes[i]); err != nil {
			return nil, err
		}
	}
	return outcomes, nil
}

// groupWriter applies the writes that have the same partition, group and generation.
type groupWriter struct {
	settler
	parent *recordWriter
}

func (w *recordWriter) forGroup(p *partition, g Group) *groupWriter {
	return &groupWriter{newSettler(w.Env, p, &g), w}
}

func (w *recordWriter) applyBatch(batch []pendingWrite) error {
	first := batch[0]
	p := newPartition(first.Partition)
	g, _, err := p.readGroup(w.v, first.Group)
	if err != nil {
		return err
	}
	generation := first.Generation
	if first.rewinds() {
		generation = InRound(g.Generation, AnyRound)
	}
	if g.Deleted() || (GroupGeneration(generation) != g.Generation && w.committed == 0) {
		for _, write := range batch {
			*write.outcome = Expired
		}
		return nil
	}
	s := w.forGroup(p, g)
	s.generation = generation
	var answers []pendingWrite
	for _, write := range batch {
		if write.Finish != nil {
			*write.outcome, err = s.divertFinish(write.RecordWrite)
			if err != nil {
				return err
			}
			if *write.outcome != 0 {
				continue
			}
		}
		if write.WithStep {
			write.RecordWrite, *write.outcome, err = s.storeStepOf(*write.RecordWrite)
			if err != nil {
				return err
			}
			if *write.outcome == OverLimit {
				continue
			}
		}
		if write.Action.acks() || write.Action.suspends() {
			answers = append(answers, write)
			continue
		}
		switch write.Action {
		case ActionRewrite:
			*write.outcome, err = s.rewrite(write.RecordWrite)
		case ActionWake:
			*write.outcome, err = Done, s.wakeParent(write.RecordWrite)
		default:
			*write.outcome, err = s.write(write.RecordWrite)
		}
		if err != nil {
			return err
		}
	}
	if err := s.answer(answers); err != nil {
		return err
	}
	if s.g == g {
		return nil
	}
	return p.writeGroup(w.v, &s.g)
}

// locked reports whether a transaction holds a lock.
func (w *recordWriter) locked(p *partition, key []byte) (bool, error) {
	if !w.mayHaveLocks {
		return false, nil
	}
	_, held, err := p.readLock(w.v, key)
	return held, err
}

// fence returns why a delivery may not write to its job's record, or 0 if it may. Attempt numbers
// are not compared: as with acks in a shared group, the first write wins.
func (s *groupWriter) fence(pos base.Position) (Outcome, error) {
	if pos.DueMS > s.clockMS {
		return NotFound, nil
	}
	held, err := s.parent.locked(s.p, s.p.recordLockKey(s.g.Group, pos))
	if err != nil {
		return 0, err
	}
	if held {
		return Locked, nil
	}
	state, err := s.p.deliveryState(s.v, &s.g, pos)
	if err != nil {
		return 0, err
	}
	switch {
	case state.DeliveryState == Acked:
		return Already, nil
	case s.parent.committed != 0: // A redrive must not repeat the transaction.
		return 0, nil
	case state.DeliveryState == DeadLettered:
		return Dead, nil
	case state.DeliveryState == Retried:
		entry, _, err := s.p.readRetry(s.v, s.g.Group, pos)
		if err != nil {
			return 0, err
		}
		if !SameRound(RoundOf(s.generation), entry.Round) {
			return Expired, nil
		}
	}
	return 0, nil
}

// open returns the record of a job's current run, which may not be stored yet. If the delivery may
// not write, it returns nil and the reason.
func (s *groupWriter) open(pos base.Position) (*jobRecord, Outcome, error) {
	refusal, err := s.fence(pos)
	if err != nil {
		return nil, 0, err
	}
	if refusal != 0 {
		return nil, refusal, nil
	}
	old, err := s.records().get(pos)
	if err != nil {
		return nil, 0, err
	}
	if old != nil && old.outcome == 0 {
		old.onlyAttempts = false
		return old, 0, nil
	}
	e, err := s.p.findEvent(s.v, s.clockMS, &Ref{Position: pos})
	if err != nil {
		return nil, 0, err
	}
	if e == nil || e.Position != pos || e.Undecided() {
		return nil, NotFound, nil
	}
	if e.Flags.Withdrawn() {
		return nil, Already, nil
	}
	r, err := s.replaceRecord(old, e)
	return r, 0, err
}

// replaceRecord returns a new record for an event, which is not stored yet. It deletes `old`, the
// record from before a replay or a reset, unless that is nil.
func (s *settler) replaceRecord(old *jobRecord, e *Event) (*jobRecord, error) {
	if old != nil {
		if err := s.records().remove(old); err != nil {
			return nil, err
		}
	}
	r := &jobRecord{position: e.Position, handle: e.Handle, messageID: e.MessageID}
	r.checkMS = s.clockMS + checkIntervalMS
	if s.rules.keyedIDs && e.MessageID != "" {
		r.keyDigest = KeyDigest(e.OrderingKey)
		r.knowsKey = true
	}
	return r, nil
}

// write applies a write that leaves its delivery running.
func (s *groupWriter) write(w *RecordWrite) (Outcome, error) {
	r, refusal, err := s.open(w.Event.Position)
	if err != nil {
		return 0, err
	}
	if r == nil {
		return refusal, nil
	}
	if w.Action == ActionProgress {
		r.progress = w.Value
		return Done, s.records().put(r)
	}
	e, err := s.records().entry(r, w.Name)
	if err != nil {
		return 0, err
	}
	if e != nil && w.Action == ActionStep {
		return Duplicate, nil
	}
	if e == nil {
		e = w.newEntry(s.clockMS)
		outcome, err := s.records().add(r, e)
		if err != nil {
			return 0, err
		}
		if outcome != Done {
			return outcome, nil
		}
		if r.wakesOnChange {
			if err := s.endSuspension(r); err != nil {
				return 0, err
			}
		}
		if err := s.resetCounts(w); err != nil {
			return 0, err
		}
		if w.Action == ActionStep {
			return s.stepOutcome(r, w.KnownSignals)
		}
	}
	return s.checkWait(r, e)
}

func (w *RecordWrite) newEntry(clockMS int64) *Entry {
	e := &Entry{Name: w.Name, AtMS: clockMS}
	switch w.Action {
	case ActionSleep:
		e.State = EntrySleeping
	case ActionWait:
		e.State = EntryWaiting
	default:
		e.State = EntryValue
		e.Value = w.Value
		e.Sender = w.Sender
		e.Start = w.Start
		return e
	}
	if w.DurationMS >= 0 {
		e.UntilMS = clockMS + min(w.DurationMS, MaxWaitMS)
	}
	return e
}

// endStatus returns the status of a job that the write has acked.
func (w *RecordWrite) endStatus() JobStatus {
	if w.Action == ActionCancel {
		return StatusCancelled
	}
	return StatusSucceeded
}

// attempt returns the attempt that an ack or a suspension has ended.
func (w *RecordWrite) attempt(clockMS int64) *Attempt {
	outcome := AttemptSnoozed
	switch w.Action {
	case ActionFinish:
		outcome = AttemptSucceeded
	case ActionCancel:
		outcome = AttemptCancelled
	}
	return w.Execution.endedAt(clockMS, outcome, "")
}

// resetCounts makes the deliveries before a new step count against no limit. The attempt numbers
// continue.
func (s *groupWriter) resetCounts(w *RecordWrite) error {
	if w.Attempt <= 1 || GroupGeneration(w.Generation) != s.g.Generation {
		return nil
	}
	pos := w.Event.Position
	entry, listed, err := s.p.readRetry(s.v, s.g.Group, pos)
	if err != nil {
		return err
	}
	if !listed { // Only the leader's memory has counted the earlier deliveries.
		_, err = s.settleAndReport(nil, nil, []Failure{{Position: pos, Kind: FailureAside, Attempt: w.Attempt}})
		if err != nil {
			return err
		}
		entry, listed, err = s.p.readRetry(s.v, s.g.Group, pos)
		if err != nil {
			return err
		}
	}
	if !listed || !SameRound(RoundOf(w.Generation), entry.Round) {
		return nil
	}
	reset := entry
	reset.Deliveries = max(entry.Deliveries, w.Attempt-1)
	reset.forgetFailures()
	if reset == entry {
		return nil
	}
	return s.updateRetry(&reset)
}

// updateRetry rewrites an existing entry of the retry list, and tells the leader.
func (s *groupWriter) updateRetry(e *Retry) error {
	fx := &s.parent.effects
	fx.Retries = append(fx.Retries, JobAt{GroupPartition{Partition: s.p.id, Group: s.g.Group}, e.Position})
	return s.putRetry(e, true)
}

// settleAndReport applies acks and failures, and tells the leader.
func (s *groupWriter) settleAndReport(acks []base.Position, attempts []uint32, failures []Failure) ([]Outcome, error) {
	b := SettleBatch{
		Partition: s.p.id, Group: s.g.Group, Generation: s.generation,
		Acks: acks, Attempts: attempts, Failures: failures,
	}
	outcomes := make([]Outcome, b.Len())
	if err := s.applyAnswers(&b, outcomes); err != nil {
		return nil, err
	}
	fx := &s.parent.effects
	fx.Settle.Batches = append(fx.Settle.Batches, b)
	fx.Outcomes = append(fx.Outcomes, outcomes...)
	return outcomes, s.unassignIgnored(&b, outcomes)
}

// answer applies the writes that end their deliveries. Those of a cancelled job are passed on too,
// because they free its ordering key.
func (s *groupWriter) answer(writes []pendingWrite) (err error) {
	if len(writes) == 0 {
		return nil
	}
	var b SettleBatch
	var finishes, suspensions []pendingWrite
	for _, w := range writes {
		pos := w.Event.Position
		w.record, *w.outcome, err = s.open(pos)
		if err != nil {
			return err
		}
		switch {
		case w.record == nil && *w.outcome != Already:
			continue // The write is refused.
		case w.Action == ActionCancel && w.record != nil && !w.record.cancelling:
			*w.outcome = NotCancelling
		case w.Action.acks():
			w.event, err = s.eventToKeep(w.record)
			if err != nil {
				return err
			}
			finishes = append(finishes, w)
			b.Acks = append(b.Acks, pos)
			b.Attempts = append(b.Attempts, w.Attempt)
		default:
			delay, err := s.suspensionMS(w)
			if err != nil {
				return err
			}
			suspensions = append(suspensions, w)
			b.Failures = append(b.Failures,
				Failure{Position: pos, Kind: FailureSnooze, Attempt: w.Attempt, DelayMS: delay, Member: w.Member})
		}
	}
	outcomes, err := s.settleAndReport(b.Acks, b.Attempts, b.Failures)
	if err != nil {
		return err
	}
	for i, w := range append(finishes, suspensions...) {
		if w.record == nil {
			if err := s.recordLateAnswer(w.Event.Position, w.Execution, s.clockMS); err != nil {
				return err
			}
			continue
		}
		*w.outcome = outcomes[i]
		switch outcomes[i] {
		case Done:
			w.record.hasResult = w.HasValue
			w.record.result = w.Value
			w.record.end(w.endStatus(), s.clockMS)
			if err := s.putWithAttempt(w.record, w.attempt(s.clockMS)); err != nil {
				return err
			}
			if err := s.keepEvent(w.record, w.event); err != nil {
				return err
			}
			if err := s.purgeDeadLetters(w.Event.Position); err != nil {
				return err
			}
		case Retrying:
			w.record.wakeMS = s.clockMS + b.Failures[i-len(b.Acks)].DelayMS
			w.record.wakesOnChange = w.Action == ActionSuspendWorkflow
			if err := s.putWithAttempt(w.record, w.attempt(s.clockMS)); err != nil {
				return err
			}
		}
	}
	return nil
}
