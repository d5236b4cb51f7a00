package command

import (
	"cmp"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Restore is a restore from a backup, as ranges know it. Name is a timestamp that was fetched for
// it, so nothing that arrives late, or comes from an earlier restore, does harm. The backup shows
// the moment Backup, and keys come back as of Until, which may be earlier.
type Restore struct{ Name, Backup, Until base.Timestamp }

// sameContents says whether a restore brings the same as another one.
func (r Restore) sameContents(other Restore) bool {
	return r != (Restore{}) && r.Backup == other.Backup && r.Until == other.Until
}

// Load brings a range records from a backup, as they stand on disk. The first Load empties the
// range. From then on the range takes hardly anything else, and nobody reads it, until the last one
// opens it.
//
// If the restore goes on where an interrupted one has stopped, it Resumes. Then the first Load
// leaves what that one has brought, and one with records only looks whether they are there.
type Load struct {
	Restore Restore
	Span    base.Span // has all records; that of the range, if it begins or opens
	Begins  bool
	Resumes bool
	Records []byte // from Pack
	Loose   bool   // Records are as AppendRecord makes them, in any order, as earlier versions sent them
	Opens   bool
	// GCThreshold and Gaps say what a range lacks that opens, besides the time from Restore.Until
	// to the command's: versions below the horizon, and what the backup lacked already.
	GCThreshold base.Timestamp
	Gaps        Gaps
}

const (
	loadBegins = 1 << iota
	loadResumes
	loadOpens
	loadPacked
)

func encodeLoad(l *Load) parts {
	b := []byte{codec.Flag(loadBegins, l.Begins) | codec.Flag(loadResumes, l.Resumes) | codec.Flag(loadOpens, l.Opens) |
		codec.Flag(loadPacked, len(l.Records) > 0 && !l.Loose)}
	b = appendRestore(b, l.Restore)
	if l.Opens {
		b = codec.AppendList(binary.AppendUvarint(b, uint64(l.GCThreshold)), l.Gaps, AppendGap)
	}
	return parts{writes: []base.Span{l.Span}, body: binary.AppendUvarint(b, uint64(len(l.Records))), tail: l.Records}
}

func decodeLoad(d bodyDecoder) (*Load, error) {
	l := &Load{Span: d.next(&d.writes)}
	flags := d.Byte()
	if flags >= loadPacked<<1 {
		d.Fail("it loads records in an unknown way, %d", flags)
	}
	l.Begins, l.Resumes, l.Opens = flags&loadBegins != 0, flags&loadResumes != 0, flags&loadOpens != 0
	if l.Restore = readRestore(&d.Reader); l.Opens {
		l.GCThreshold, l.Gaps = base.Timestamp(d.Uvarint()), codec.List(&d.Reader, 2, ReadGap)
	}
	l.Records = d.Bytes()
	if l.Loose = flags&loadPacked == 0 && len(l.Records) > 0; flags&loadPacked != 0 && len(l.Records) == 0 {
		d.Fail("it has packed no records")
	}
	return l, d.finish()
}

func applyLoad(a application, l *Load) (Result, error) {
	st := a.state
	if l.Opens && max(l.Restore.Until, l.GCThreshold) >= a.Time {
		return Result{}, fault.New(fault.FutureRevision, "a range is to open at %d with what is from %d",
			a.Time, l.Restore.Until)
	}
	if l.Begins {
		if err := a.begin(l); err != nil {
			return Result{}, err
		}
	}
	switch {
	case st.Restoring() && st.Loading == l.Restore:
	case st.restored(l.Restore) && (l.Opens || l.Resumes): // an earlier try did it
		return Result{}, nil
	default:
		return Result{}, fault.New(fault.Conflict,
			"range %d does not take part in this restore: it is over, or another one has begun", st.Descriptor.Range)
	}
	if err := a.load(l); err != nil || !l.Opens {
		return Result{}, err
	}
	if forgetful, ok := a.view.(storage.Forgetter); ok { // a reader that was late may have found some of the records
		forgetful.Forget(keys.FamilySpan(keys.FamilyVersion, st.Descriptor.Span))
	}
	st.Loading, st.LastTimestamp, st.GCThreshold = Restore{}, max(st.LastTimestamp, a.Time), max(st.GCThreshold,
		l.GCThreshold)
	st.Gaps = l.Gaps.with(Gap{After: l.Restore.Until, Before: a.Time}, st.GCThreshold)
	st.Live, st.LiveEpoch, st.Old, st.OldEpoch = 0, 0, 0, 0
	return Result{}, nil
}

// begin has the range take part in a restore, unless that comes too late.
func (a *application) begin(l *Load) error {
	st := a.state
	if l.Restore.Name <= max(st.Loading.Name, st.Gaps.End()) {
		return nil
	}
	if !l.Resumes || !st.Loading.sameContents(l.Restore) {
		err := a.clearRange()
		if l.Resumes && st.restored(l.Restore) && fault.KindOf(err) == fault.AlreadyExists {
			return nil
		}
		if err != nil {
			return err
		}
	}
	st.Loading = l.Restore // whoever was interrupted may still be sending, but under another name
	return nil
}

// RestoringRemedy is the remedy for a request that fails because its range is being restored.
const RestoringRemedy = "wait for the restore to finish; if it failed, run it again, or run: almanac restore --abort"

// RestoringError returns the error of a request to a range that is being restored.
func RestoringError(r base.RangeID) *fault.Error {
	return fault.New(fault.Unavailable, "range %d is being restored from a backup",
		r).OnRange(r).WithRemedy(RestoringRemedy)
}

// loadGrows reports whether a Load needs disk space. Aborting a restore, which begins and opens in
// one command, must work on a full disk.
func loadGrows(body any) bool {
	l := body.(*Load)
	return !l.Begins || !l.Opens || len(l.Records) > 0
}

// Restoring says whether the range is part of a restore that is under way.
func (st *State) Restoring() bool { return st.Loading != (Restore{}) }

// restored says whether the range was opened with what a restore brings.
func (st *State) restored(r Restore) bool {
	return !st.Restoring() && st.Gaps != nil && (*st.Gaps)[len(*st.Gaps)-1].After == r.Until
}

// load writes the records of a Load, or looks whether they are there.
func (a *application) load(l *Load) error {
	records, err := l.unpack()
	if err != nil { // all replicas find the same
		return fault.Wrap(fault.Invalid, err, "what a command loads is damaged")
	}
	if !l.Resumes && a.Loader != nil {
		return a.Loader.Load(records)
	}
	for i := 0; i < len(records) && err == nil; i++ {
		if !l.Resumes {
			err = a.view.Set(records[i].Key, records[i].Value)
			continue
		}
		var there bool
		if _, there, err = a.view.Get(records[i].Key); err == nil && !there {
			err = fault.New(fault.NotFound, "a record of the backup is not there yet")
		}
	}
	return err
}

// clearRange deletes what an interrupted restore has left, and the history of keys that are all deleted.
// It refuses to delete anything else.
func (a *application) clearRange() error {
	st := a.state
	if !st.Restoring() {
		used, err := a.used()
		if err != nil {
			return err
		}
		if used {
			return fault.New(fault.AlreadyExists, "there are keys or events already where a backup is to be restored").
				WithRemedy("restore it under another name, or delete what is there; if a restore was interrupted, go " +
					"on with --resume")
		}
	}
	for _, f := range keys.LastingFamilies {
		lower, upper := keys.FamilySpan(f, st.Descriptor.Span)
		some, err := hasKeys(a.view, lower, upper)
		if some { // else the engine would look for what is deleted whenever it stores records there
			err = a.view.DeleteRange(lower, upper)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// used says whether the range has keys, or partitions with events.
func (a *application) used() (bool, error) {
	span := a.state.Descriptor.Span
	keysLeft, err := mvcc.Range(a.view, span, mvcc.RangeOptions{Limit: 1, KeysOnly: true}, nil)
	if err != nil || len(keysLeft.KVs) > 0 || a.state.Locks > 0 {
		return true, err
	}
	lower, upper := keys.FamilySpan(keys.FamilyPartition, span)
	return hasKeys(a.view, lower, upper)
}

func hasKeys(view storage.View, lower, upper []byte) (bool, error) {
	it, err := view.NewIter(lower, upper)
	if err != nil {
		return false, err
	}
	some := it.First()
	return some, cmp.Or(it.Error(), it.Close())
}

func appendRestore(b []byte, r Restore) []byte {
	return codec.AppendNumbers(b, uint64(r.Name), uint64(r.Backup), uint64(r.Until))
}

func readRestore(d *codec.Reader) Restore {
	return Restore{
		Name: base.Timestamp(d.Uvarint()), Backup: base.Timestamp(d.Uvarint()), Until: base.Timestamp(d.Uvarint()),
	}
}
