package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// An event that some group has not finished can outlive both its deduplication entry and its place
// in the timeline. This file finds it anyway, at no cost to a publish:
//   - Until every cursor has passed the event, the bucket with its expired ID is kept.
//   - Afterwards, the event is in a retry list or a dead-letter queue, which index their IDs.

// findJob is like find, but also finds unfinished events whose IDs have expired, and those that
// exist only as copies. The position of a copy is at or below the retention floor.
func (p *partition) findJob(
	r storage.Reader, clockMS int64, ref *Ref,
) (pos base.Position, value []byte, taken bool, err error) {
	pos, value, taken, err = p.find(r, clockMS, ref)
	if err != nil {
		return pos, value, taken, err
	}
	if value != nil {
		return pos, value, taken, nil
	}
	s := jobSearch{r: r, p: p}
	s.groups, err = p.liveGroups(r)
	if err != nil {
		return pos, nil, false, err
	}
	switch {
	case taken:
		err = s.byPosition(pos)
	case ref.MessageID == "":
		err = s.byPosition(ref.Position)
	default:
		err = s.byName(ref.name())
	}
	if err != nil {
		return pos, nil, taken, err
	}
	if s.newest == nil {
		return pos, nil, taken, nil
	}
	return s.newest.Position, appendEvent(nil, s.newest), taken, nil
}

// findJobToChange is like findJob. If an ID leads to a deleted event, it also finds a job that this
// event has replaced, which can outlive it after a cancel has spared both.
func (p *partition) findJobToChange(
	r storage.Reader, clockMS int64, ref *Ref,
) (pos base.Position, value []byte, taken bool, err error) {
	pos, value, taken, err = p.findJob(r, clockMS, ref)
	if err != nil || value != nil || !taken {
		return pos, value, taken, err
	}
	groups, err := p.liveGroups(r)
	if err != nil {
		return pos, nil, taken, err
	}
	e, err := p.replacedWithName(r, groups, ref.name())
	if err != nil || e == nil {
		return pos, nil, taken, err
	}
	return e.Position, appendEvent(nil, e), taken, nil
}

// findEvent is like findJob, but decodes the event. It returns nil if there is none.
func (p *partition) findEvent(r storage.Reader, clockMS int64, ref *Ref) (*Event, error) {
	pos, value, _, err := p.findJob(r, clockMS, ref)
	if err != nil {
		return nil, err
	}
	if value == nil {
		return nil, nil
	}
	e, err := decodeEvent(pos, value)
	if err != nil {
		return nil, err
	}
	return &e, nil
}

// unfinishedWithName returns the newest event with a name that is unfinished or dead in one of the
// groups, or nil.
func (p *partition) unfinishedWithName(r storage.Reader, groups []Group, name jobName) (*Event, error) {
	search := jobSearch{r: r, p: p, groups: groups}
	err := search.byName(name)
	return search.newest, err
}

// replacedWithName is like unfinishedWithName, but returns nil unless that event was replaced.
func (p *partition) replacedWithName(r storage.Reader, groups []Group, name jobName) (*Event, error) {
	e, err := p.unfinishedWithName(r, groups, name)
	if err != nil || e == nil || e.Flags&FlagReplaced == 0 {
		return nil, err
	}
	return e, nil
}

// jobSearch collects the newest of the unfinished events that match a reference.
type jobSearch struct {
	r      storage.Reader
	p      *partition
	groups []Group
	newest *Event
}

func (s *jobSearch) add(e Event) {
	if s.newest == nil || e.Position.Seq > s.newest.Position.Seq {
		s.newest = &e
	}
}

// addIfNamed adds an event that has the name and can still run, and reports whether it did.
func (s *jobSearch) addIfNamed(e Event, name jobName) bool {
	if !name.matches(&e) || e.Flags.Withdrawn() {
		return false
	}
	s.add(e)
	return true
}

// byPosition looks for copies of the event whose current or original position is pos.
func (s *jobSearch) byPosition(pos base.Position) error {
	for i := range s.groups {
		g := &s.groups[i]
		if err := s.retryAt(g, pos); err != nil {
			return err
		}
		err := s.p.eachCopy(s.r, g, pos, func(d *DeadLetter) error {
			s.add(d.Event)
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *jobSearch) retryAt(g *Group, pos base.Position) error {
	if g.Retrying == 0 || pos.DueMS < 0 {
		return nil
	}
	e, ok, err := RetriedEvent(s.r, s.p.id, g.Group, pos)
	if err != nil {
		return err
	}
	if ok {
		s.add(e)
		return nil
	}
	return s.eachRetry(g, byHandle, pos.Seq, func(e Event) bool {
		if e.Handle == pos {
			s.add(e)
		}
		return true
	})
}

func (s *jobSearch) byName(name jobName) error {
	add := func(e Event) bool { return s.addIfNamed(e, name) }
	for _, hash := range name.hashes() {
		for i := range s.groups {
			g := &s.groups[i]
			if err := s.eachRetry(g, byID, hash, add); err != nil {
				return err
			}
			if err := s.eachDead(g, hash, add); err != nil {
				return err
			}
		}
	}
	return s.p.eachBucket(s.r, func(in bucket) (bucket, error) { return in.next(), s.inBucket(in, name) })
}

// inBucket adds the event to which a bucket maps the name, unless all groups have finished it.
func (s *jobSearch) inBucket(in bucket, name jobName) error {
	entry, ok, err := s.p.readID(s.r, in, name)
	if err != nil {
		return err
	}
	if !ok {
		return nil
	}
	e, ok, err := ReadEvent(s.r, s.p.id, entry.now)
	if err != nil {
		return err
	}
	if !ok {
		return nil
	}
	for i := range s.groups {
		state, err := s.p.deliveryState(s.r, &s.groups[i], e.Position)
		if err != nil {
			return err
		}
		if state.DeliveryState != Acked {
			s.addIfNamed(e, name)
			break
		}
	}
	return nil
}

// eachRetry passes the events that an index of a retry list has for a number to `found`, from the
// last to the first, until it returns true.
func (s *jobSearch) eachRetry(g *Group, index byte, number uint64, found func(Event) bool) error {
	if g.Retrying == 0 {
		return nil
	}
	key := s.p.retryIndexKey(g.Group, index, number, base.Position{})
	return searchBackwards(s.r, key[:len(key)-positionBytes], func(suffix []byte) (bool, error) {
		pos, _, err := keys.DecodePosition(suffix)
		if err != nil {
			return false, err
		}
		e, ok, err := RetriedEvent(s.r, s.p.id, g.Group, pos)
		if err != nil {
			return false, err
		}
		return ok && found(e), nil
	})
}

// eachDead is like eachRetry, for the dead letters whose message IDs have the given hash.
func (s *jobSearch) eachDead(g *Group, hash uint64, found func(Event) bool) error {
	if g.Dead == 0 {
		return nil
	}
	return searchBackwards(s.r, s.p.deadIDPrefix(g.Group, hash), func(suffix []byte) (bool, error) {
		number, _, err := keys.DecodeOrdered(suffix)
		if err != nil {
			return false, err
		}
		d, ok, err := ReadDead(s.r, s.p.id, g.Group, number)
		if err != nil {
			return false, err
		}
		return ok && found(d.Event), nil
	})
}
