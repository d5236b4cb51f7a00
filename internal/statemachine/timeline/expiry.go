package timeline

import (
	"slices"
	"strconv"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// A job with HeaderExpires ends instead of starting late. "Expiry" in RECORDS.md explains this
// file.

// ExpiryMS returns the last time at which a group may start an attempt of an event, or 0 if there
// is no such limit. A job with a stored step may be half done, so it has none.
func ExpiryMS(r storage.Reader, id base.PartitionID, g base.GroupID, e *Event) (int64, error) {
	lifetimeMS := expiresHeader.stored(e.Headers)
	if lifetimeMS == 0 {
		return 0, nil
	}
	p := newPartition(id)
	record, err := p.readRecord(r, g, e.Position)
	if err != nil {
		return 0, err
	}
	if record.started() {
		return 0, nil
	}
	promised, err := p.hasStartingSignal(r, e)
	if err != nil || promised {
		return 0, err
	}
	return max(e.Position.DueMS+lifetimeMS, 1), nil // 0 would mean no limit.
}

// countExpiryFrom corrects the expiry of an event whose publisher has stated a due time, which may
// be 0. If that has passed, the event is due now, but must not gain time.
func (e *editor) countExpiryFrom(statedMS int64, ev *Event) {
	if !e.rules.jobHeaders || statedMS == 0 || statedMS >= e.clockMS {
		return
	}
	lifetimeMS := expiresHeader.stored(ev.Headers)
	if lifetimeMS == 0 {
		return
	}
	leftMS := max(statedMS, 0) + lifetimeMS - e.clockMS
	if leftMS <= 0 {
		leftMS = min(max(leftMS, -expiresHeader.max), maxPassedExpiry)
	}
	ev.Headers = slices.Clone(ev.Headers)
	i := slices.IndexFunc(ev.Headers, func(h Header) bool { return h.Name == HeaderExpires })
	ev.Headers[i].Value = strconv.AppendInt(nil, leftMS, 10)
}

// hasStartingSignal reports whether signalOrStart has promised its caller a run of this event.
func (p *partition) hasStartingSignal(r storage.Reader, e *Event) (bool, error) {
	if !IsWorkflow(e.Headers) {
		return false, nil
	}
	record, err := p.readRecord(r, noGroup, e.Handle)
	if err != nil {
		return false, err
	}
	signals, err := p.readEntries(r, noGroup, record)
	return slices.ContainsFunc(signals, func(signal Entry) bool { return signal.Start != nil }), err
}

// missesExpiry reports whether the next attempt of an event would start too late. An operator who
// retries or replays a job wants it to run all the same.
func (s *settler) missesExpiry(e *Event, next *Retry) (bool, error) {
	if !s.rules.jobHeaders || next.Replayed {
		return false, nil
	}
	expiryMS, err := ExpiryMS(s.v, s.p.id, s.g.Group, e)
	return expiryMS != 0 && next.NotBeforeMS > expiryMS, err
}

// lateRetryError returns the error of a job that is dead because it has no time for a retry.
func lateRetryError(last string) string {
	text := "expired before its next attempt"
	if last != "" {
		text += ": " + last
	}
	return text[:min(len(text), MaxFailureError)]
}

// expire ends a job as cancelled in this group. `listed` is true if it is in the retry list.
func (s *settler) expire(e *Event, listed bool) error {
	if err := s.recordExpiry(e); err != nil {
		return err
	}
	if err := s.releaseExpiredID(e); err != nil {
		return err
	}
	if !listed {
		return nil
	}
	return s.removeRetry(e.Position)
}

func (s *settler) recordExpiry(e *Event) error {
	r, err := s.records().get(e.Position)
	if err != nil {
		return err
	}
	if r == nil || r.outcome != 0 {
		r, err = s.replaceRecord(r, e)
		if err != nil {
			return err
		}
	}
	r.expired = true
	r.onlyAttempts = false
	r.end(StatusCancelled, s.clockMS)
	return s.records().put(r)
}

// releaseExpiredID frees a job's ID, as a cancel does, unless another group may have done its work.
func (s *settler) releaseExpiredID(e *Event) error {
	if e.MessageID == "" {
		return nil
	}
	groups, err := s.p.holdingGroups(s.v)
	if err != nil {
		return err
	}
	if len(groups) != 1 || groups[0].Group != s.g.Group {
		return nil
	}
	ids := newEditor(s.Env)
	if err := ids.open(s.p.id); err != nil {
		return err
	}
	if err := ids.releaseID(s.nameOf(e.MessageID, e.OrderingKey), e.Position, e); err != nil {
		return err
	}
	return ids.close()
}
