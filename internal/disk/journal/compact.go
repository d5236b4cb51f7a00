package journal

import "bytes"

const (
	// spareParts is how many parts the journal may have beyond twice the size of what it holds.
	spareParts = 2
	// moveBytes is about how much of an old part is appended again at once. Commits wait meanwhile.
	moveBytes = 256 << 10
)

// excess says whether the oldest part should go. mu is held.
func (j *Journal) excess() bool {
	closed := int64(len(j.parts) - 1)
	return closed > 0 && (j.parts[0].live == 0 || (closed-spareParts)*j.full > 2*j.live)
}

func (j *Journal) tidyLater() {
	select {
	case j.tidying <- struct{}{}:
	default:
	}
}

// tidy gives old parts back. It is the journal's goroutine, because commits must not wait for files
// to be removed.
func (j *Journal) tidy() {
	defer close(j.tidied)
	for range j.tidying {
		for j.tidyOne() {
		}
	}
}

// tidyOne gives back the oldest part if there is excess. If it cannot, the part stays for a later
// try.
func (j *Journal) tidyOne() bool {
	j.mu.Lock()
	p, due := j.parts[0], j.excess() && !j.closed
	j.mu.Unlock()
	if !due {
		return false
	}
	err := j.moveOut(p)
	if err == nil {
		err = j.pass(p)
	}
	if err != nil {
		if l := j.opts.Listener.BackgroundError; l != nil && err != errJournalClosed {
			l(err)
		}
		return false
	}
	j.mu.Lock()
	j.parts, p.gone = j.parts[1:], true
	unused := p.readers == 0
	j.mu.Unlock()
	if unused {
		j.giveBack(p)
	}
	return true
}

// moveOut appends again what p still has.
func (j *Journal) moveOut(p *part) error {
	j.mu.Lock()
	if p.live == 0 {
		j.mu.Unlock()
		return nil
	}
	now := index{j.places.Clone()}
	j.mu.Unlock()
	var still []kept
	now.each(nil, nil, func(key []byte, at place) bool {
		if at.part == p.number {
			still = append(still, kept{bytes.Clone(key), at})
		}
		return true
	})
	for len(still) > 0 {
		n, size := 0, int64(0)
		for ; n < len(still) && size < moveBytes; n++ {
			size += still[n].at.weight()
		}
		if err := j.move(p, still[:n]); err != nil {
			return err
		}
		still = still[n:]
	}
	return nil
}

// kept is a key whose value an old part has.
type kept struct {
	key []byte
	at  place
}

// move appends those again that were not changed meanwhile.
func (j *Journal) move(p *part, list []kept) error {
	b := j.NewBatch(false).(*batch)
	defer b.Close()
	j.writing.Lock()
	defer j.writing.Unlock()
	for _, k := range list {
		j.mu.Lock()
		now, ok := j.places.get(k.key)
		j.mu.Unlock()
		if !ok || now != k.at {
			continue
		}
		value, err := p.read(k.at)
		if err != nil {
			return err
		}
		if err := b.Set(k.key, value); err != nil {
			return err
		}
	}
	return j.commit(*b.frame, false)
}

// pass notes durably that p is not needed any more.
func (j *Journal) pass(p *part) error {
	j.writing.Lock()
	defer j.writing.Unlock()
	j.first = p.number + 1
	return j.commit(nothing(), true)
}

// giveBack makes the file of a part that is gone the spare one.
func (j *Journal) giveBack(p *part) {
	err := p.file.Close()
	if path := j.path(p.number); err != nil || p.size > 2*j.full ||
		j.fs.Rename(path, j.fs.PathJoin(j.dir, spareName)) != nil {
		_ = j.fs.Remove(path) // if this fails, the next start does it
	}
}
