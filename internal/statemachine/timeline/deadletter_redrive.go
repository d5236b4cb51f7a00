package timeline

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// DeadLetterOp is a command on one group's dead letters in one partition. It either redrives
// (redelivers) them or purges them. It can also replay any of the partition's events to that group.
type DeadLetterOp struct {
	Partition base.PartitionID
	Group     base.GroupID
	Numbers   []uint64
	// Redrive selects what happens to the dead letters in Numbers. If it is true, their events go
	// into the group's retry list, with their failure counts reset. If it is false, the dead
	// letters are purged.
	Redrive bool
	Replay  []base.Position // events to redeliver, even if the group has finished with them
	// Retry, if set, is an event to deliver now, but only if it is in the retry list or in the
	// dead-letter queue. The field requires the feature level command.JobsLevel.
	Retry *base.Position
}

// Len returns the number of outcomes that the command produces: one for each element of l.Numbers,
// followed by one for each element of l.Replay, and one for l.Retry.
func (l *DeadLetterOp) Len() int {
	n := len(l.Numbers) + len(l.Replay)
	if l.Retry != nil {
		n++
	}
	return n
}

// ApplyDeadLetterOp applies the command l, and returns an outcome for each dead letter or event
// that l names:
//   - Retrying if the group will receive the event again;
//   - Done if the dead letter was purged, or the event was cancelled or skipped;
//   - NotFound if there is no such dead letter or event;
//   - Full if the retry list is at capacity.
//
// The second result lists the positions of the events whose outcome is Retrying. It is nil if the
// command changed nothing. Every error is fatal.
func ApplyDeadLetterOp(env Env, l *DeadLetterOp) (out []Outcome, retrying []base.Position, err error) {
	out = make([]Outcome, l.Len())
	p := newPartition(l.Partition)
	g, ok, err := p.readGroup(env.v, l.Group)
	if err != nil {
		return nil, nil, fatal(err)
	}
	env.v, err = p.prefetchLetters(env.v, l)
	if err != nil {
		return nil, nil, fatal(err)
	}
	s := newRedriver(env, p, &g)
	for i := range out {
		out[i] = NotFound
		if !ok || g.Deleted() {
			continue
		}
		var pos base.Position
		switch {
		case i < len(l.Numbers):
			out[i], pos, err = s.redriveOrPurge(l.Numbers[i], l.Redrive)
		case i < len(l.Numbers)+len(l.Replay):
			pos = l.Replay[i-len(l.Numbers)]
			out[i], err = s.replay(pos)
		default:
			out[i], pos, err = s.retry(*l.Retry)
		}
		if err != nil {
			return nil, nil, fatal(err)
		}
		if out[i] == Retrying {
			retrying = append(retrying, pos)
		}
	}
	if s.g == g && !s.endedBackoff {
		return out, nil, nil
	}
	return out, retrying, fatal(p.writeGroup(env.v, &s.g))
}

// prefetchLetters returns a view that has read ahead what redriveOrPurge looks up for each of the
// command's dead letters. Those lookups would otherwise take half of a bulk change's time.
func (p *partition) prefetchLetters(v storage.View, l *DeadLetterOp) (storage.View, error) {
	var letters, copies, events, retries [][]byte
	for _, number := range l.Numbers {
		letters = append(letters, bytes.Clone(p.deadKey(l.Group, number)))
	}
	const keysPerLetter = 4
	view := newPrefetchedView(v, keysPerLetter*len(letters))
	if err := view.prefetch(letters); err != nil {
		return nil, err
	}
	for _, number := range l.Numbers {
		letter := view.values[string(p.deadKey(l.Group, number))]
		if !letter.exists {
			continue
		}
		d, err := decodeDead(p.id, number, letter.value)
		if err != nil {
			return nil, err
		}
		pos := d.Event.Position
		copies = append(copies, bytes.Clone(p.copiesKey(l.Group, pos.Seq)))
		if l.Redrive {
			events = append(events, bytes.Clone(p.eventKey(pos)))
			retries = append(retries, bytes.Clone(p.retryKey(l.Group, pos)))
		}
	}
	for _, list := range [][][]byte{copies, retries, events} {
		if err := view.prefetch(list); err != nil {
			return nil, err
		}
	}
	return view, nil
}

// redriver applies a DeadLetterOp.
type redriver struct {
	settler
	endedBackoff bool // the command has changed an entry of the retry list
}

func newRedriver(env Env, p *partition, g *Group) redriver {
	return redriver{settler: newSettler(env, p, g)}
}

// retry ends the backoff of the event at pos, or else redrives its dead letter. It also returns the
// event's current position.
func (s *redriver) retry(pos base.Position) (Outcome, base.Position, error) {
	e, listed, err := s.p.readRetry(s.v, s.g.Group, pos)
	if err != nil {
		return 0, pos, err
	}
	if listed && e.Deliveries == 0 && !e.Replayed { // it was only set aside
		return NotFound, pos, nil
	}
	if listed {
		return Retrying, pos, s.endBackoff(&e)
	}
	var number *uint64
	err = s.p.eachCopy(s.v, &s.g, pos, func(d *DeadLetter) error {
		number = new(d.Number)
		return nil
	})
	if err != nil {
		return 0, pos, err
	}
	if number == nil {
		return NotFound, pos, nil
	}
	return s.redriveOrPurge(*number, true)
}

// endBackoff makes an entry of the retry list ready for delivery. The entry keeps its counts, so
// that its next delivery gets a new attempt number.
func (s *redriver) endBackoff(e *Retry) error {
	if !s.rules.redriveRounds || e.NotBeforeMS <= s.clockMS {
		return nil
	}
	e.NotBeforeMS = s.clockMS
	s.endedBackoff = true
	return s.putRetry(e, true)
}

// redriveOrPurge redrives or purges one dead letter. It also returns the position of the event.
func (s *redriver) redriveOrPurge(number uint64, redrive bool) (Outcome, base.Position, error) {
	value, ok, err := s.v.Get(s.p.deadKey(s.g.Group, number))
	if err != nil {
		return 0, base.Position{}, err
	}
	if !ok {
		return NotFound, base.Position{}, nil
	}
	d, err := decodeDead(s.p.id, number, value)
	if err != nil {
		return 0, base.Position{}, err
	}
	outcome := Done
	if redrive {
		outcome, err = s.redrive(&d.Event)
		if err != nil {
			return 0, base.Position{}, err
		}
		if outcome == Full {
			return outcome, base.Position{}, nil
		}
	}
	if err := s.p.unblockLetter(s.Env, &s.g, &d); err != nil {
		return 0, base.Position{}, err
	}
	s.g.Dead--
	s.g.DeadBytes -= uint64(len(value))
	if err := s.p.indexCopy(s.v, s.g.Group, number, &d.Event, false); err != nil {
		return 0, base.Position{}, err
	}
	if err := s.v.Delete(s.p.deadKey(s.g.Group, number)); err != nil {
		return 0, base.Position{}, err
	}
	if outcome == Retrying { // The job will run again, so its record stays open.
		return outcome, d.Event.Position, nil
	}
	return outcome, d.Event.Position, s.endPurgedRecord(d.Event.Position)
}

// replay puts the event at pos into the group's retry list, even if the group has already acked or
// dead-lettered it.
func (s *redriver) replay(pos base.Position) (Outcome, error) {
	e, ok, err := ReadEvent(s.v, s.p.id, pos)
	if err != nil {
		return 0, err
	}
	if !ok {
		return NotFound, nil
	}
	return s.redrive(&e)
}

// redrive puts an event into the group's retry list, so that the event is delivered again. It adds
// no entry if the group will receive the event anyway, for example because the group's cursor was
// reset. If the event is already in the list, redrive ends its backoff. If the event was cancelled,
// redrive does nothing and returns Done.
func (s *redriver) redrive(e *Event) (Outcome, error) {
	if e.Flags.Withdrawn() {
		return Done, nil
	}
	value, here, err := s.v.Get(s.p.eventKey(e.Position))
	if err != nil {
		return 0, err
	}
	if here {
		flags, err := eventFlags(e.Position, value)
		if err != nil {
			return 0, err
		}
		if flags.Withdrawn() {
			return Done, nil
		}
	}
	comes := e.Position.Compare(s.g.Cursor) > 0
	if comes {
		_, marked, err := s.v.Get(s.p.ackedKey(s.g.Group, e.Position))
		if err != nil {
			return 0, err
		}
		comes = !marked
	}
	known, listed, err := s.p.readRetry(s.v, s.g.Group, e.Position)
	if err != nil {
		return 0, err
	}
	// The events of a blocked key may have filled the list, and only a retry lets them leave it.
	blocked, err := KeyBlocked(s.v, s.p.id, &s.g, KeyHash(e.OrderingKey))
	if err != nil {
		return 0, err
	}
	switch {
	case listed:
		return Retrying, s.endBackoff(&known)
	case comes:
		return Retrying, nil
	case e.Flags&FlagReplaced != 0: // It would undo the work of its successor.
		return Done, nil
	case !s.hasRoom() && !blocked:
		return Full, nil
	}
	if err := s.p.unblockEvent(s.Env, &s.g, e); err != nil {
		return 0, err
	}
	entry := Retry{Position: e.Position, KeyHash: KeyHash(e.OrderingKey), Replayed: true}
	if s.rules.redriveRounds {
		entry.Round = newRound(s.clockMS)
	}
	if s.rules.retryDetails {
		entry.IDHash = s.idHash(e)
		entry.Kept = !here
	}
	if !here {
		entry.Event = string(appendEvent(nil, e))
	}
	return Retrying, s.putRetry(&entry, false)
}
