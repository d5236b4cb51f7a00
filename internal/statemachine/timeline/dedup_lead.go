package timeline

// A jump of the range clock must not end the deduplication windows that are open (T6). This file
// finds the message IDs that have expired only because of such a jump. Sweeps keep their buckets.

// idClockMS returns the time by which message IDs expire.
func (env *Env) idClockMS() int64 { return env.lead.ClockFor(env.clockMS, env.policy.Window()) }

// findReserved adds the entries of the names that still deduplicate to `found`. It sorts `names`.
func (e *editor) findReserved(names []jobName, found map[jobName]takenID) error {
	if err := e.p.findIDs(e.v, e.meta.Buckets, e.clockMS, names, found); err != nil {
		return err
	}
	if e.lead.MS == 0 || len(names) == 0 || e.idClockMS() == e.clockMS {
		return nil
	}
	// The meta record lists only the buckets that are current by the range clock.
	return e.p.eachBucket(e.v, func(in bucket) (bucket, error) {
		if first := bucketAt(in.level, max(e.idClockMS(), 0)); in.number < first.number {
			return first, nil
		}
		if in.number > bucketAt(in.level, e.clockMS).number {
			return in.nextLevel(), nil
		}
		return in.next(), e.findReservedIn(in, names, found)
	})
}

// findReservedIn is findReserved for one bucket. Of several entries for a name, it keeps the one
// that expires last.
func (e *editor) findReservedIn(in bucket, names []jobName, found map[jobName]takenID) error {
	for _, name := range names {
		entry, ok, err := e.p.readID(e.v, in, name)
		if err != nil {
			return err
		}
		if !ok || entry.freeMS <= max(e.idClockMS(), found[name].freeMS) {
			continue
		}
		ok, err = e.p.belongsTo(e.v, e.clockMS, &entry, name)
		if err != nil {
			return err
		}
		if ok {
			found[name] = entry
		}
	}
	return nil
}

// reservation returns the entry of a name, if that still deduplicates.
func (e *editor) reservation(name jobName) (entry takenID, ok bool, err error) {
	found := make(map[jobName]takenID)
	err = e.findReserved([]jobName{name}, found)
	entry, ok = found[name]
	return entry, ok, err
}
