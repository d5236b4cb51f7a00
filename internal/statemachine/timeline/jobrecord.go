package timeline

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// This file stores the records of jobs. RECORDS.md explains their rules.

// These are the limits of one record. An event's signals are a record of their own.
const (
	MaxEntries       = 1000
	MaxNameBytes     = 256
	MaxValueBytes    = 256 << 10
	MaxRecordBytes   = 4 << 20
	MaxProgressBytes = 4 << 10
	MaxWaitMS        = maxPauseMS
)

// noGroup is the owner of the signals and of the indexes by time, which belong to all groups.
const noGroup base.GroupID = 0

// JobStatus says how far a job has come. The values are stored on disk, and equal those of the API.
type JobStatus uint8

// These are the statuses of a job. The API's enum describes them.
const (
	StatusPending JobStatus = iota + 1
	StatusReady
	StatusRunning
	StatusBackoff
	StatusSnoozed
	StatusSucceeded
	StatusDead
	StatusCancelled
	StatusFinished
	StatusUnknown
)

// Ended reports whether the job will not run unless a user revives it.
func (s JobStatus) Ended() bool { return s >= StatusSucceeded }

// EntryState is the kind and state of an Entry. The values are stored on disk, and equal those of
// the API.
type EntryState uint8

// These are the states of an entry.
const (
	EntryValue EntryState = iota + 1 // a step or a signal
	EntrySleeping
	EntrySlept
	EntryWaiting
	EntrySignalled
	EntryTimedOut
)

// Entry is a step, sleep, wait or signal.
type Entry struct {
	Name    string
	Number  uint32 // how many entries its record had before
	State   EntryState
	AtMS    int64 // the time of its first write
	UntilMS int64 // the end of a sleep or a wait; 0 if there is none
	Value   []byte
	Sender  base.RequestID // the request that sent a signal; may be zero
	Start   []byte         // see RecordWrite.Start; reads omit it
}

// valueBytes returns what the entry counts against MaxRecordBytes.
func (e *Entry) valueBytes() uint64 { return uint64(len(e.Value) + len(e.Start)) }

// jobRecord is a record without its entries.
type jobRecord struct {
	// position is part of the key. Signals use the handle, because their event can still move.
	position  base.Position
	handle    base.Position
	messageID string
	keyDigest uint64
	knowsKey  bool // keyDigest is valid; false without an ID, and in a record from before KeyedIDLevel

	entries    uint32
	nameBytes  uint64
	valueBytes uint64
	progress   []byte
	wakeMS     int64 // the retry time of the last suspension; a signal ends no other delay

	// Only workflows have these flags.
	wakesOnChange bool // every new step or signal ends the last suspension
	cancelling    bool // the job was asked to cancel
	// carried is the number of signals that were unread when a finish restarted the workflow. It
	// returns to 0 once a rewrite deletes one of them.
	carried uint32

	attempts attemptHistory
	// onlyAttempts is set until a worker writes to the record. Such a record must not change what
	// happens to its job.
	onlyAttempts bool

	outcome   JobStatus // succeeded, cancelled or finished; 0 before that
	expired   bool      // its expiry has cancelled the job
	hasResult bool
	result    []byte
	// Exactly one of these two times is set.
	checkMS int64 // when a sweep next checks whether the job has ended
	endedMS int64 // when the record's retention began
}

// started reports whether the job's current run has stored a step. r may be nil.
func (r *jobRecord) started() bool { return r != nil && r.outcome == 0 && r.entries > 0 }

// size returns what the record and its entries count against the topic's size limits.
func (r *jobRecord) size() uint64 {
	own := Weight(len(r.messageID)+len(r.progress)+len(r.result), int(r.entries))
	return uint64(own) + r.nameBytes + r.valueBytes + r.attempts.failedBytes + r.attempts.last.size()
}

// written reports whether a worker has written to the record, which may be nil.
func (r *jobRecord) written() bool { return r != nil && !r.onlyAttempts }

// These bytes follow the owner in a key of keys.FamilyJob. They are stored on disk.
const (
	kindRecord    = 1 // then the position
	kindEntry     = 2 // then the position and the name
	indexByID     = 3 // then the hash of the message ID, and the position
	indexByHandle = 4 // then the original sequence number of a moved event, and the position
	indexByCheck  = 5 // then checkMS, the position and the record's owner
	indexByEnd    = 6 // then endedMS, the position and the record's owner
	kindAttempt   = 7 // then the position, and the place in the ring of failed attempts
)

func (p *partition) jobPrefix(owner base.GroupID, kind byte) []byte {
	p.buf = append(p.groupPrefix(keys.FamilyJob, owner), kind)
	return p.buf
}

func (p *partition) recordKey(owner base.GroupID, pos base.Position) []byte {
	p.buf = keys.AppendPosition(p.jobPrefix(owner, kindRecord), pos)
	return p.buf
}

func (p *partition) entryKey(owner base.GroupID, pos base.Position, name string) []byte {
	p.buf = append(keys.AppendPosition(p.jobPrefix(owner, kindEntry), pos), name...)
	return p.buf
}

func (p *partition) recordIndexPrefix(owner base.GroupID, index byte, number uint64) []byte {
	p.buf = binary.BigEndian.AppendUint64(p.jobPrefix(owner, index), number)
	return p.buf
}

// timeKey returns the key of a record in indexByCheck or indexByEnd.
func (p *partition) timeKey(owner base.GroupID, r *jobRecord) []byte {
	index := byte(indexByCheck)
	if r.endedMS != 0 {
		index = indexByEnd
	}
	key := p.recordIndexPrefix(noGroup, index, uint64(cmp.Or(r.endedMS, r.checkMS)))
	return keys.AppendOrdered(keys.AppendPosition(key, r.position), uint64(owner))
}

// readRecord returns nil if there is no such record.
func (p *partition) readRecord(r storage.Reader, owner base.GroupID, pos base.Position) (*jobRecord, error) {
	value, ok, err := r.Get(p.recordKey(owner, pos))
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, nil
	}
	return decodeRecord(pos, value)
}

// readEntry returns nil if there is no such entry.
func (p *partition) readEntry(r storage.Reader, owner base.GroupID, pos base.Position, name string) (*Entry, error) {
	value, ok, err := r.Get(p.entryKey(owner, pos, name))
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, nil
	}
	return decodeEntry(name, value)
}

func (p *partition) countSignals(r storage.Reader, handle base.Position) (uint32, error) {
	signals, err := p.readRecord(r, noGroup, handle)
	if err != nil {
		return 0, err
	}
	if signals == nil {
		return 0, nil
	}
	return signals.entries, nil
}

// readEntries returns the entries of a record, the oldest first.
func (p *partition) readEntries(r storage.Reader, owner base.GroupID, rec *jobRecord) (list []Entry, err error) {
	if rec == nil || rec.entries == 0 {
		return nil, nil
	}
	prefix := bytes.Clone(p.entryKey(owner, rec.position, ""))
	it, err := r.NewIter(prefix, base.PrefixEnd(prefix))
	if err != nil {
		return nil, err
	}
	defer closeInto(&err, it)
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err != nil {
			return nil, err
		}
		e, err := decodeEntry(string(it.Key()[len(prefix):]), bytes.Clone(value))
		if err != nil {
			return nil, err
		}
		list = append(list, *e)
	}
	slices.SortFunc(list, func(a, b Entry) int { return cmp.Compare(a.Number, b.Number) })
	return list, it.Error()
}

// recordSet changes the records of one owner, together with their indexes and their total size.
type recordSet struct {
	v     storage.View
	p     *partition
	owner base.GroupID
	// The caller must write the group or the meta record that has these fields.
	bytes        *uint64
	attemptBytes *uint64 // nil for signals
}

func (p *partition) recordsOf(v storage.View, g *Group) recordSet {
	return recordSet{v, p, g.Group, &g.RecordBytes, &g.AttemptBytes}
}

func (s *settler) records() recordSet { return s.p.recordsOf(s.v, &s.g) }

func (e *editor) signals() recordSet { return recordSet{e.v, e.p, noGroup, &e.meta.SignalBytes, nil} }

func (s recordSet) count(r *jobRecord) {
	*s.bytes += r.size()
	if r.onlyAttempts && s.owner != noGroup {
		*s.attemptBytes += r.size()
	}
}

func (s recordSet) discount(r *jobRecord) {
	*s.bytes -= r.size()
	if r.onlyAttempts && s.owner != noGroup {
		*s.attemptBytes -= r.size()
	}
}

// get returns nil if there is no such record. It costs an owner without records nothing.
func (s recordSet) get(pos base.Position) (*jobRecord, error) {
	if *s.bytes == 0 {
		return nil, nil
	}
	return s.p.readRecord(s.v, s.owner, pos)
}

func (s recordSet) put(r *jobRecord) error {
	old, err := s.get(r.position)
	if err != nil {
		return err
	}
	index := func(key []byte) error { return s.v.Set(key, nil) }
	switch {
	case old == nil:
		if err := s.eachIndexKey(r, index); err != nil {
			return err
		}
	case old.checkMS != r.checkMS || old.endedMS != r.endedMS:
		if err := s.v.Delete(s.p.timeKey(s.owner, old)); err != nil {
			return err
		}
		if err := index(s.p.timeKey(s.owner, r)); err != nil {
			return err
		}
	}
	if old != nil {
		s.discount(old)
	}
	s.count(r)
	return s.v.Set(s.p.recordKey(s.owner, r.position), appendRecord(nil, r))
}

// remove deletes a record key by key, because range tombstones would slow down all later reads.
func (s recordSet) remove(r *jobRecord) error {
	entries, err := s.p.readEntries(s.v, s.owner, r)
	if err != nil {
		return err
	}
	for i := range entries {
		if err := s.v.Delete(s.p.entryKey(s.owner, r.position, entries[i].Name)); err != nil {
			return err
		}
	}
	if err := s.removeAttempts(r); err != nil {
		return err
	}
	s.discount(r)
	if err := s.eachIndexKey(r, s.v.Delete); err != nil {
		return err
	}
	return s.v.Delete(s.p.recordKey(s.owner, r.position))
}

func (s recordSet) eachIndexKey(r *jobRecord, fn func(key []byte) error) error {
	alias := func(index byte, number uint64) error {
		return fn(keys.AppendPosition(s.p.recordIndexPrefix(s.owner, index, number), r.position))
	}
	if err := fn(s.p.timeKey(s.owner, r)); err != nil {
		return err
	}
	if r.messageID != "" {
		if err := alias(indexByID, r.name().hash()); err != nil {
			return err
		}
	}
	if r.handle != r.position {
		return alias(indexByHandle, r.handle.Seq)
	}
	return nil
}

// entry returns nil if the name is free.
func (s recordSet) entry(r *jobRecord, name string) (*Entry, error) {
	if r.entries == 0 { // A dry run could still read the entries of the job's earlier run.
		return nil, nil
	}
	return s.p.readEntry(s.v, s.owner, r.position, name)
}

// add stores an entry under a free name, and returns Done or OverLimit.
func (s recordSet) add(r *jobRecord, e *Entry) (Outcome, error) {
	if r.entries >= MaxEntries || r.valueBytes+e.valueBytes() > MaxRecordBytes {
		return OverLimit, nil
	}
	e.Number = r.entries
	r.entries++
	r.nameBytes += uint64(len(e.Name))
	r.valueBytes += e.valueBytes()
	if err := s.putEntry(r, e); err != nil {
		return 0, err
	}
	return Done, s.put(r)
}

func (s recordSet) putEntry(r *jobRecord, e *Entry) error {
	return s.v.Set(s.p.entryKey(s.owner, r.position, e.Name), appendEntry(nil, e))
}
