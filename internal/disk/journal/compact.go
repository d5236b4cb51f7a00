package journal

import "bytes"

const (
	// slackSegments is how much extra space the journal tolerates before it compacts, measured in
	// segments. Compaction starts when the total size of the closed segments exceeds 2*liveBytes +
	// slackSegments*segmentBytes.
	slackSegments = 2
	// rewriteBatchBytes is roughly how much live data compaction copies in one commit. Other
	// commits are blocked during that commit.
	rewriteBatchBytes = 256 << 10
	// maxSpares limits the files that wait for reuse. A flush of the state store frees many
	// segments at once, and a new file must be filled with zeros first.
	maxSpares = 16
)

// needsCompaction reports whether the oldest segment should be reclaimed. That is the case if the
// segment has no live data, or if the journal takes too much space. mu must be held.
func (j *Journal) needsCompaction() bool {
	closed := int64(len(j.segments) - 1)
	return closed > 0 && (j.segments[0].live == 0 || (closed-slackSegments)*j.segmentBytes > 2*j.live)
}

func (j *Journal) scheduleCompaction() {
	select {
	case j.compactSignal <- struct{}{}:
	default:
	}
}

// compactLoop reclaims old segments. It runs on its own goroutine, because commits must not wait
// for files to be removed.
func (j *Journal) compactLoop() {
	defer close(j.compactDone)
	for range j.compactSignal {
		for j.compactOldest() {
		}
	}
}

// compactOldest reclaims the oldest segment if the journal needs compaction, and reports whether it
// reclaimed a segment. After an error, the segment stays until a later attempt.
func (j *Journal) compactOldest() bool {
	j.mu.Lock()
	p, due := j.segments[0], j.needsCompaction() && !j.closed
	j.mu.Unlock()
	if !due {
		return false
	}
	err := j.rewriteLive(p)
	if err == nil {
		err = j.markObsolete(p)
	}
	if err != nil {
		if l := j.opts.Listener.BackgroundError; l != nil && err != errClosed {
			l(err)
		}
		return false
	}
	j.mu.Lock()
	j.segments, p.obsolete = j.segments[1:], true
	unused := p.readers == 0
	j.mu.Unlock()
	if unused {
		j.recycle(p)
	}
	return true
}

// rewriteLive copies the live records of p to the end of the journal.
func (j *Journal) rewriteLive(p *segment) error {
	j.mu.Lock()
	if p.live == 0 {
		j.mu.Unlock()
		return nil
	}
	now := index{j.locations.Clone()}
	j.mu.Unlock()
	var live []liveRecord
	now.each(nil, nil, func(key []byte, at location) bool {
		if at.segment == p.number {
			live = append(live, liveRecord{bytes.Clone(key), at})
		}
		return true
	})
	for len(live) > 0 {
		n, size := 0, int64(0)
		for ; n < len(live) && size < rewriteBatchBytes; n++ {
			size += live[n].at.weight()
		}
		if err := j.rewrite(p, live[:n]); err != nil {
			return err
		}
		live = live[n:]
	}
	return nil
}

// liveRecord is a key whose current value is in the segment that is being compacted.
type liveRecord struct {
	key []byte
	at  location
}

// rewrite copies the listed records from segment p to the end of the journal. It skips records that
// have been overwritten or deleted since the list was built.
func (j *Journal) rewrite(p *segment, list []liveRecord) error {
	b := j.NewBatch(false).(*batch)
	defer b.Close()
	j.writeMu.Lock()
	defer j.writeMu.Unlock()
	for _, k := range list {
		j.mu.Lock()
		now, ok := j.locations.get(k.key)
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

// markObsolete durably records that crash recovery no longer needs the segment p.
func (j *Journal) markObsolete(p *segment) error {
	j.writeMu.Lock()
	defer j.writeMu.Unlock()
	j.first = p.number + 1
	return j.commit(emptyFrame(), true)
}

// recycle keeps the file of an obsolete segment for a later segment, unless it is oversized or the
// journal has enough spares. The file keeps its name, so any release removes it at its startup.
func (j *Journal) recycle(p *segment) {
	path := j.path(p.number)
	if err := p.file.Close(); err == nil && p.size <= 2*j.segmentBytes {
		select {
		case j.spares <- path:
			return
		default:
		}
	}
	_ = j.fs.Remove(path) // if this fails, the next startup removes the file
}

// takeSpare returns the path of a file to reuse, which may not exist.
func (j *Journal) takeSpare() string {
	select {
	case path := <-j.spares:
		return path
	default:
		return j.fs.PathJoin(j.dir, spareName)
	}
}
