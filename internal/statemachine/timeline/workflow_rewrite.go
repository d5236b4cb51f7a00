package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/history"
)

// This file restarts and rewinds workflows. RECORDS.md explains the rules.

// Rewrite replaces the end of a workflow's history, and starts a new round of its job. A *restart*
// comes from a worker, and ends its delivery. A *rewind* comes from an operator, who has none.
type Rewrite struct {
	Seen uint32 // the number of entries that the caller has read
	// LastMS is the time of the last of those entries. Only a rewind has it: no round fences an
	// operator, and the history may have been rewritten to the same length.
	LastMS  int64
	Keep    uint32   // the number of entries that stay
	Entries [][]byte // the values that follow them; at least one
	Signals []uint32 // the indexes of the signals to delete
}

func (w *RecordWrite) rewinds() bool { return w.Rewrite != nil && w.Rewrite.LastMS != 0 }

func (x *Rewrite) weight() int { return Weight(x.valueBytes(), len(x.Entries)) + 4*len(x.Signals) }

func (x *Rewrite) valueBytes() (n int) {
	for _, value := range x.Entries {
		n += len(value)
	}
	return n
}

// rewrite returns Duplicate if the history has changed. It changes nothing unless it returns Done.
func (s *groupWriter) rewrite(w *RecordWrite) (Outcome, error) {
	x := w.Rewrite
	r, refusal, err := s.openForRewrite(w)
	if err != nil {
		return 0, err
	}
	if r == nil {
		return refusal, nil
	}
	old, err := s.p.readEntries(s.v, s.g.Group, r)
	if err != nil {
		return 0, err
	}
	var lastMS int64
	if len(old) > 0 {
		lastMS = old[len(old)-1].AtMS
	}
	switch {
	case w.rewinds() && x.isAppliedTo(old):
		return Done, nil
	case r.entries != x.Seen, w.rewinds() && lastMS != x.LastMS:
		return Duplicate, nil
	case !x.fits(old):
		return OverLimit, nil
	}
	shared, err := s.startedInOtherGroup(r.position)
	if err != nil {
		return 0, err
	}
	if shared && len(x.Signals) > 0 {
		return SignalsShared, nil
	}

	outcome, err := s.makeReady(w)
	if err != nil {
		return 0, err
	}
	if outcome != Retrying {
		return outcome, nil
	}
	if err := s.startRound(r.position); err != nil {
		return 0, err
	}
	// The new time must differ from the old one, or it would not fence the next rewind.
	entries := x.newEntries(max(s.clockMS, lastMS+1))
	r.wakeMS = 0
	r.wakesOnChange = false
	if anyBelow(x.Signals, r.carried) {
		r.carried = 0
	}
	if !w.rewinds() {
		if err := s.addAttempt(r, w.Execution.endedAt(s.clockMS, AttemptSnoozed, "")); err != nil {
			return 0, err
		}
	}
	if err := s.records().replaceEnd(r, old[x.Keep:], entries); err != nil {
		return 0, err
	}
	return Done, s.deleteSignals(r.handle, x.Signals)
}

// openForRewrite is like open, but a rewind also applies to a dead job.
func (s *groupWriter) openForRewrite(w *RecordWrite) (*jobRecord, Outcome, error) {
	r, refusal, err := s.open(w.Event.Position)
	if err != nil {
		return nil, 0, err
	}
	if refusal != Dead || !w.rewinds() {
		return r, refusal, nil
	}
	r, err = s.records().get(w.Event.Position)
	if err != nil {
		return nil, 0, err
	}
	if !r.written() || r.outcome != 0 {
		return nil, Already, nil
	}
	return r, 0, nil
}

// isAppliedTo reports whether an earlier attempt of a rewind has stored its last entry.
func (x *Rewrite) isAppliedTo(entries []Entry) bool {
	n := int(x.Keep) + len(x.Entries)
	if n > len(entries) {
		return false
	}
	stored := entries[n-1]
	return stored.AtMS > x.LastMS && bytes.Equal(stored.Value, x.Entries[len(x.Entries)-1])
}

func (x *Rewrite) fits(old []Entry) bool {
	size := x.valueBytes()
	for _, e := range old[:x.Keep] {
		size += len(e.Value)
	}
	return size <= MaxRecordBytes && int(x.Keep)+len(x.Entries) <= MaxEntries
}

func (x *Rewrite) newEntries(atMS int64) []Entry {
	entries := make([]Entry, len(x.Entries))
	for i, value := range x.Entries {
		entries[i] = Entry{Name: history.EntryName(int(x.Keep) + i), State: EntryValue, AtMS: atMS, Value: value}
	}
	return entries
}

// startedInOtherGroup reports whether another group's history may refer to the event's signals.
func (s *groupWriter) startedInOtherGroup(pos base.Position) (bool, error) {
	groups, err := s.p.liveGroups(s.v)
	if err != nil {
		return false, err
	}
	for _, g := range groups {
		if g.Group == s.g.Group {
			continue
		}
		r, err := s.p.readRecord(s.v, g.Group, pos)
		if err != nil {
			return false, err
		}
		if r.written() && r.outcome == 0 {
			return true, nil
		}
	}
	return false, nil
}

// makeReady puts the job into the retry list without a delay. Any outcome but Retrying refuses the
// rewrite.
func (s *groupWriter) makeReady(w *RecordWrite) (Outcome, error) {
	pos := w.Event.Position
	if !w.rewinds() {
		snooze := Failure{Position: pos, Kind: FailureSnooze, Attempt: w.Attempt, Member: w.Member}
		outcomes, err := s.settleAndReport(nil, nil, []Failure{snooze})
		if err != nil {
			return 0, err
		}
		return outcomes[0], nil
	}
	redriver := newRedriver(s.Env, s.p, &s.g)
	outcome, _, err := redriver.retry(pos)
	if err != nil {
		return 0, err
	}
	s.g = redriver.g
	if outcome == Done { // The event is cancelled.
		return Already, nil
	}
	return outcome, nil
}

// startRound fences all earlier deliveries of a job in the retry list, and forgets their failures.
func (s *groupWriter) startRound(pos base.Position) error {
	e, listed, err := s.p.readRetry(s.v, s.g.Group, pos)
	if err != nil {
		return err
	}
	if !listed { // A reset has put the job ahead of the cursor, and its new generation is the fence.
		return nil
	}
	e.Round = nextRound(e.Round)
	e.forgetFailures()
	return s.updateRetry(&e)
}

// replaceEnd replaces the last entries of a record. The new ones must fit.
func (s recordSet) replaceEnd(r *jobRecord, old, entries []Entry) error {
	for _, e := range old {
		r.entries--
		r.nameBytes -= uint64(len(e.Name))
		r.valueBytes -= e.valueBytes()
		if err := s.v.Delete(s.p.entryKey(s.owner, r.position, e.Name)); err != nil {
			return err
		}
	}
	for i := range entries {
		if _, err := s.add(r, &entries[i]); err != nil {
			return err
		}
	}
	return s.put(r)
}

// deleteSignals deletes some of an event's signals, and renumbers the others.
func (s *groupWriter) deleteSignals(handle base.Position, indexes []uint32) error {
	if len(indexes) == 0 {
		return nil
	}
	ed := newEditor(s.Env)
	if err := ed.open(s.p.id); err != nil {
		return err
	}
	r, err := ed.signals().get(handle)
	if err != nil {
		return err
	}
	if r == nil {
		return nil
	}
	old, err := s.p.readEntries(s.v, noGroup, r)
	if err != nil {
		return err
	}
	deleted := make(map[uint32]bool, len(indexes))
	for _, index := range indexes {
		deleted[index] = true
	}
	var kept []Entry
	for _, e := range old {
		if deleted[e.Number] {
			if err := ed.rememberDeletedSignal(e.Sender); err != nil {
				return err
			}
			continue
		}
		// A transaction's signal is named by its number, which a later signal would reuse.
		signal := RecordWrite{Name: plainName(e.Name), Sender: e.Sender}
		e.Name = signal.repeatableName(uint32(len(kept)))
		kept = append(kept, e)
	}
	if err := ed.signals().replaceEnd(r, old, kept); err != nil {
		return err
	}
	return ed.close()
}

// deletedSignalKey returns a key among the partition's deduplication records, which sweeps delete.
func (p *partition) deletedSignalKey(sender base.RequestID) []byte {
	return append(p.requestKey(&Part{Request: sender}), changesSuffix)
}

func (e *editor) rememberDeletedSignal(sender base.RequestID) error {
	// A record that has already expired would keep sweeps busy until the next minute.
	expired := e.clockMS-sender.Since().Millis() >= keptMinutes*minuteMS
	if sender == (base.RequestID{}) || expired {
		return nil
	}
	return e.v.Set(e.p.deletedSignalKey(sender), AppendChanges([]byte{changesFormat}, nil))
}

// signalWasDeleted reports whether a request has stored a signal that a rewrite has since deleted.
func (e *editor) signalWasDeleted(sender base.RequestID) (bool, error) {
	if !e.rules.rewrites || sender == (base.RequestID{}) {
		return false, nil
	}
	_, deleted, err := e.v.Get(e.p.deletedSignalKey(sender))
	return deleted, err
}
