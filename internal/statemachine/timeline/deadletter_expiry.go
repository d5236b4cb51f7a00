package timeline

import "bytes"

// expireDeadLetters deletes the dead letters of a group that are older than its DeadRetentionMS.
func (s *sweeper) expireDeadLetters(g *Group) error {
	if g.Policy.DeadRetentionMS == 0 || g.Dead == 0 {
		return nil
	}
	var old []uint64
	size := uint64(0)
	err := s.p.scanDeadLetters(s.v, g.Group, 0, func(number uint64, value []byte) (bool, error) {
		d, err := decodeDead(s.p.id, number, value)
		if err != nil {
			return false, err
		}
		if s.lead.Expiry(d.DiedMS, g.Policy.DeadRetentionMS) > s.clockMS || s.budgetSpent() {
			return false, nil
		}
		if err := s.p.indexCopy(s.v, g.Group, number, &d.Event, false); err != nil {
			return false, err
		}
		if err := s.p.unblockLetter(s.Env, g, &d); err != nil {
			return false, err
		}
		s.charge(len(value))
		old = append(old, number)
		size += uint64(len(value))
		return true, nil
	})
	if err != nil {
		return err
	}
	if len(old) == 0 {
		return nil
	}
	lower := bytes.Clone(s.p.deadKey(g.Group, old[0]))
	if err := s.v.DeleteRange(lower, s.p.deadKey(g.Group, old[len(old)-1]+1)); err != nil {
		return err
	}
	g.Dead -= uint64(len(old))
	g.DeadBytes -= size
	s.result.DeadLetters += uint64(len(old))
	return s.p.writeGroup(s.v, g)
}

// deadLetters returns the next time at which a dead letter of any group expires.
func (l *sweepProbe) deadLetters() (atMS int64, err error) {
	for i := range l.groups {
		g := &l.groups[i]
		if g.Policy.DeadRetentionMS == 0 || g.Dead == 0 {
			continue
		}
		err := l.p.scanDeadLetters(l.r, g.Group, 0, func(number uint64, value []byte) (bool, error) {
			d, err := decodeDead(l.p.id, number, value)
			if err != nil {
				return false, err
			}
			if end := l.lead.Expiry(d.DiedMS, g.Policy.DeadRetentionMS); atMS == 0 || end < atMS {
				atMS = end
			}
			return false, nil
		})
		if err != nil {
			return 0, err
		}
	}
	return atMS, nil
}
