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

// Restore identifies one restore from a backup. All three fields are timestamps:
//   - Name serves as the ID of the restore. Ranges use it to recognize and ignore delayed commands,
//     including commands of earlier restores.
//   - Backup is when the backup was taken.
//   - Until is the point in time to which keys are restored. It may be earlier than Backup.
type Restore struct{ Name, Backup, Until base.Timestamp }

// sameContents reports whether two restores produce the same data.
func (r Restore) sameContents(other Restore) bool {
	return r != (Restore{}) && r.Backup == other.Backup && r.Until == other.Until
}

// Load is the command that writes records from a backup into a range. The records are in their
// on-disk encoding.
//
// A restore sends a series of Load commands. The first one has the flag Begins, and clears the
// range. The range then serves no reads and rejects almost all other commands. The last one has the
// flag Opens, and reopens the range.
//
// The flag Resumes continues an interrupted restore. If the first command has this flag, the range
// keeps the data that has already been restored. If a later command has it, the range only checks
// that the command's records are present, and writes nothing.
type Load struct {
	Restore Restore
	Span    base.Span // contains all keys in Records; the whole range if Begins or Opens is set
	Begins  bool
	Resumes bool
	Records []byte // compressed by Pack
	Loose   bool   // true if Records has the old format: uncompressed and unsorted
	Opens   bool
	// GCThreshold and Gaps describe the history that the restored range lacks. They are used only
	// if the flag Opens is set. Versions below GCThreshold are missing. Gaps lists the periods of
	// history that the backup itself lacked. The restore adds one more such period, from
	// Restore.Until to this command's Header.Time.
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
		d.Fail("the load command has unknown flags %d", flags)
	}
	l.Begins, l.Resumes, l.Opens = flags&loadBegins != 0, flags&loadResumes != 0, flags&loadOpens != 0
	if l.Restore = readRestore(&d.Reader); l.Opens {
		l.GCThreshold, l.Gaps = base.Timestamp(d.Uvarint()), codec.List(&d.Reader, 2, ReadGap)
	}
	l.Records = d.Bytes()
	if l.Loose = flags&loadPacked == 0 && len(l.Records) > 0; flags&loadPacked != 0 && len(l.Records) == 0 {
		d.Fail("the load command is flagged as compressed but has no records")
	}
	return l, d.finish()
}

func applyLoad(a application, l *Load) (Result, error) {
	st := a.state
	if l.Opens && max(l.Restore.Until, l.GCThreshold) >= a.Time {
		return Result{}, fault.New(fault.FutureRevision,
			"cannot finish restoring a range: the current timestamp (%d) must be later than the timestamp of the "+
				"restored data (%d)",
			a.Time, l.Restore.Until)
	}
	if l.Begins {
		if err := a.begin(l); err != nil {
			return Result{}, err
		}
	}
	switch {
	case st.Restoring() && st.Loading == l.Restore:
	case st.restored(l.Restore) && (l.Opens || l.Resumes): // the restore has finished, and this is a retry
		return Result{}, nil
	default:
		return Result{}, fault.New(fault.Conflict,
			"this restore is no longer active on range %d: it has finished, or another restore has started",
			st.Descriptor.Range)
	}
	if err := a.load(l); err != nil || !l.Opens {
		return Result{}, err
	}
	// Clear the range's cached key versions. A delayed read may have filled the cache while the
	// range was only partly restored.
	if forgetful, ok := a.view.(storage.Forgetter); ok {
		forgetful.Forget(keys.FamilySpan(keys.FamilyVersion, st.Descriptor.Span))
	}
	st.Loading, st.LastTimestamp, st.GCThreshold = Restore{}, max(st.LastTimestamp, a.Time), max(st.GCThreshold,
		l.GCThreshold)
	st.Gaps = l.Gaps.with(Gap{After: l.Restore.Until, Before: a.Time}, st.GCThreshold)
	st.Live, st.LiveEpoch, st.Old, st.OldEpoch = 0, 0, 0, 0
	return Result{}, nil
}

// begin starts a restore in the range. It does nothing if the range has already started this
// restore or a newer one.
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
	st.Loading = l.Restore // record this restore's ID, so that delayed commands of earlier restores are rejected
	return nil
}

// RestoringRemedy is the advice in the error that a range returns while it is being restored.
const RestoringRemedy = "wait for the restore to finish; if it failed, run it again, or run: almanac restore --abort"

// RestoringError returns the error with which a range rejects requests while it is being restored.
func RestoringError(r base.RangeID) *fault.Error {
	return fault.New(fault.Unavailable, "range %d is being restored from a backup",
		r).OnRange(r).WithRemedy(RestoringRemedy)
}

// loadGrows reports whether a Load command needs free disk space. Every Load does, except one that
// aborts a restore, because aborting must work on a full disk. Such a Load has both the flags
// Begins and Opens, and no records.
func loadGrows(body any) bool {
	l := body.(*Load)
	return !l.Begins || !l.Opens || len(l.Records) > 0
}

// Restoring reports whether a restore of the range is in progress.
func (st *State) Restoring() bool { return st.Loading != (Restore{}) }

// restored reports whether the range's most recent restore is complete, and restored the data to
// the point in time r.Until.
func (st *State) restored(r Restore) bool {
	return !st.Restoring() && st.Gaps != nil && (*st.Gaps)[len(*st.Gaps)-1].After == r.Until
}

// load writes the records of a Load. If l.Resumes is set, it only checks that they are present.
func (a *application) load(l *Load) error {
	records, err := l.unpack()
	// Every replica gets the same error for corrupt records. The replicas therefore stay identical
	// if they just reject the command, and none of them has to stop.
	if err != nil {
		return fault.Wrap(fault.Invalid, err,
			"cannot restore a batch of records from the backup, because it is corrupt")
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
			err = fault.New(fault.NotFound,
				"cannot skip a batch of the resumed restore: one of its backup records has not been restored yet")
		}
	}
	return err
}

// clearRange empties the range before a restore. It fails if the range contains live data.
// Otherwise it deletes what remains: old versions of deleted keys, and any data from an interrupted
// restore.
func (a *application) clearRange() error {
	st := a.state
	if !st.SpanLocks.Empty() {
		return fault.New(fault.Locked, "cannot restore the backup while a large delete is in progress in the target").
			WithRemedy("retry shortly")
	}
	if !st.Restoring() {
		used, err := a.used()
		if err != nil {
			return err
		}
		if used {
			return fault.New(fault.AlreadyExists,
				"cannot restore the backup: the target already contains keys or events").
				WithRemedy(
					"restore the backup under another name, or delete the existing data; if a restore was " +
						"interrupted, continue it with --resume")
		}
	}
	for _, f := range keys.PersistentFamilies {
		lower, upper := keys.FamilySpan(f, st.Descriptor.Span)
		some, err := hasKeys(a.view, lower, upper)
		// Delete the span only if it has keys. DeleteRange leaves a range tombstone, which the
		// engine must check whenever it later stores records in that span.
		if some {
			err = a.view.DeleteRange(lower, upper)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// used reports whether the range contains any live keys, locks or partition records.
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
