package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// A transaction that stores a step or a signal locks the whole record. The name then stays free,
// and the record below its limits, until the commit.

func (p *partition) recordLockKey(owner base.GroupID, pos base.Position) []byte {
	return bytes.Clone(keys.AppendPosition(keys.AppendOrdered(p.intentPrefix(kindJobRecord), uint64(owner)), pos))
}

// recordTarget is findTarget for a step or a signal.
func (t *Preparation) recordTarget(p *partition, w *RecordWrite) (target, error) {
	if w.Action != ActionSignal {
		return target{lockKeys: [][]byte{p.recordLockKey(w.Group, w.Event.Position)}}, nil
	}
	var a target
	if id := w.Event.MessageID; id != "" { // A committed transaction may be about to publish the event.
		a.lockKeys = append(a.lockKeys, p.idLockKey(id))
	}
	_, e, err := p.resolveJob(t.v, t.clockMS, t.atLevel(&w.Event))
	if err != nil {
		return a, err
	}
	if e != nil {
		a.lockKeys = append(a.lockKeys, p.recordLockKey(noGroup, e.Handle))
		a.signalled = e.Handle
	}
	return a, nil
}

// ErrOverLimit explains the outcome OverLimit.
func ErrOverLimit() *fault.Error {
	return fault.New(fault.TooLarge, "a job may have %d steps with %d MiB in all, and as many signals",
		MaxEntries, MaxRecordBytes>>20).
		WithRemedy("store large values elsewhere, and let a long-lived workflow restart before it reaches the limit")
}

func errJobEnded() *fault.Error {
	return fault.New(fault.Invalid, "the job has ended").
		WithRemedy("handle this error as a signal that has come too late")
}

// validateRecordWrite makes a dry run of a step or a signal. A step that exists rejects the
// transaction, which therefore commits at most once.
func (t *Preparation) validateRecordWrite(it *Item) (*fault.Error, error) {
	w := newRecordWriter(t.dryRun(), 0)
	outcomes, err := w.apply([]RecordWrite{*it.Record})
	if err != nil {
		return nil, err
	}
	switch o := outcomes[0]; {
	case o == OverLimit:
		return it.rejection(uint8(o), ErrOverLimit(), "the job's record is full"), nil
	case o == NotFound:
		return it.rejection(uint8(o), fault.New(fault.NotFound, "it does not exist"), "cannot find the event"), nil
	case o == Already && it.Record.Action == ActionSignal && t.rules.rejectLateSignals:
		return it.rejection(uint8(o), errJobEnded(), "cannot send the signal"), nil
	case o == Done || it.Record.Action == ActionSignal:
		return nil, nil
	case o == Duplicate:
		return it.rejection(uint8(o), nil, "the job already has a step with this name"), nil
	default:
		return it.rejection(uint8(o), nil, "the delivery or its job has ended"), nil
	}
}

// commitRecordWrites applies the steps and signals of a committed intent.
func (e *Ending) commitRecordWrites(items []intentItem) (RecordEffects, error) {
	var writes []RecordWrite
	for i := range items {
		if w := items[i].Record; w != nil {
			writes = append(writes, *w)
		}
	}
	if len(writes) == 0 {
		return RecordEffects{}, nil
	}
	w := newRecordWriter(e.Env, e.Committed) // The intent still counts as a lock, so locks are checked.
	_, err := w.apply(writes)
	return w.effects, err
}
