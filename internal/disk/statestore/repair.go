package statestore

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"syscall"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// interval is the set of physical keys in [lower, upper).
type interval struct{ lower, upper []byte }

// clip returns the part of v that lies in `to`. The second result is false if there is none.
func (v interval) clip(to interval) (interval, bool) {
	if bytes.Compare(v.lower, to.lower) < 0 {
		v.lower = to.lower
	}
	if bytes.Compare(v.upper, to.upper) > 0 {
		v.upper = to.upper
	}
	return v, bytes.Compare(v.lower, v.upper) < 0
}

func byLower(a, b interval) int { return bytes.Compare(a.lower, b.lower) }

// Inspection says which ranges of a store can still be read. The store must not change between
// Inspect and Inspection.Excise.
type Inspection struct {
	// Intact holds the ranges whose state record and data are readable. Excise drops a range that
	// the caller deletes from this map.
	Intact map[base.RangeID]*command.State
	// Unreadable lists the ranges that have lost their state record or some of their data.
	Unreadable []base.RangeID

	e       engine.Engine
	corrupt []interval                  // the bounds of the corrupt files; sorted and disjoint
	kept    map[base.RangeID][]interval // the readable data of each range within those bounds
}

// Inspect verifies all files of a store, and reads what the corrupt ones cover. The caller lists
// the ranges that it expects, because the state records themselves may be unreadable.
func Inspect(e engine.Engine, expected []base.RangeID) (*Inspection, error) {
	in := &Inspection{e: e, Intact: make(map[base.RangeID]*command.State), kept: make(map[base.RangeID][]interval)}
	if err := in.verifyFiles(); err != nil {
		return nil, err
	}
	records, err := New(e).Records()
	if err != nil && !unreadable(err) {
		return nil, err
	}
	ranges := slices.Clone(expected)
	for _, r := range records {
		ranges = append(ranges, r.Range)
	}
	slices.Sort(ranges)
	for _, r := range slices.Compact(ranges) {
		switch err := in.read(r); {
		case unreadable(err):
			in.Unreadable = append(in.Unreadable, r)
		case err != nil && fault.KindOf(err) != fault.RangeNotFound:
			return nil, err
		}
	}
	return in, nil
}

func unreadable(err error) bool {
	return fault.KindOf(err) == fault.Corrupt || errors.Is(err, syscall.EIO)
}

func (in *Inspection) verifyFiles() error {
	files, err := in.e.Files()
	if err != nil {
		return err
	}
	var bounds []interval
	for _, f := range files {
		if err := in.e.Verify(f); unreadable(err) && f.Upper != nil {
			bounds = append(bounds, interval{f.Lower, f.Upper})
		} else if err != nil {
			return err
		}
	}
	slices.SortFunc(bounds, byLower)
	for _, v := range bounds {
		if n := len(in.corrupt); n == 0 || bytes.Compare(in.corrupt[n-1].upper, v.lower) < 0 {
			in.corrupt = append(in.corrupt, v)
		} else if last := &in.corrupt[n-1]; bytes.Compare(last.upper, v.upper) < 0 {
			last.upper = v.upper
		}
	}
	return nil
}

// read adds a range to in.Intact if it can read all of its data that a corrupt file may hold.
func (in *Inspection) read(r base.RangeID) error {
	st, err := StateIn(in.e, r)
	if err != nil {
		return err
	}
	owned := []interval{{keys.RangeState(r), append(keys.RangeState(r), 0)}}
	for i := 0; i < len(keys.SpanFamilies) && !st.IsRemnant(); i++ {
		lower, upper := keys.FamilySpan(keys.SpanFamilies[i], st.Descriptor.Span)
		owned = append(owned, interval{lower, upper})
	}
	for _, v := range owned {
		for _, file := range in.corrupt {
			part, ok := v.clip(file)
			if !ok {
				continue
			}
			found := false
			err := in.e.Scan(part.lower, part.upper, func(_, _ []byte) error { found = true; return nil })
			// In a file of an earlier release, even a seek in an empty interval reads a block.
			if err != nil && (found || !unreadable(err) || uses(&st.Descriptor, keys.Family(v.lower[0]))) {
				return err
			}
			if found {
				in.kept[r] = append(in.kept[r], part)
			}
		}
	}
	in.Intact[r] = st
	return nil
}

// uses reports whether a range can have keys in a family.
func uses(d *base.RangeDescriptor, f keys.Family) bool {
	if d.Topic != 0 {
		return f != keys.FamilyVersion
	}
	return f < keys.FamilyPartition
}

// Excise removes the corrupt files, and everything that does not belong to an intact range. After a
// crash, the other ranges may look readable although they lack data. The caller must therefore
// first record durably which ranges it gives up.
func (in *Inspection) Excise() error {
	var kept []interval
	for r := range in.Intact {
		kept = append(kept, in.kept[r]...)
	}
	slices.SortFunc(kept, byLower)
	// Pebble would read a corrupt file to excise only a part of it, and could then silently drop
	// the rest. So each step replaces whole files, with copies of what is readable in their bounds.
	for _, file := range in.corrupt {
		n := 0
		for n < len(kept) && bytes.Compare(kept[n].lower, file.upper) < 0 {
			n++
		}
		if err := in.replace(file, kept[:n]); err != nil {
			return err
		}
		kept = kept[n:]
	}
	return in.eraseUnowned()
}

// copyFileBytes is the size above which Inspection.replace starts another file.
const copyFileBytes = 16 << 20

func (in *Inspection) replace(bounds interval, kept []interval) (err error) {
	var files []string
	for len(kept) > 0 && err == nil {
		files = append(files, fmt.Sprintf("repair-%d", len(files)))
		err = in.e.StageSST(files[len(files)-1], func(w engine.SSTWriter) (err error) {
			for ; len(kept) > 0 && w.Size() < copyFileBytes && err == nil; kept = kept[1:] {
				err = in.e.Scan(kept[0].lower, kept[0].upper, w.Set)
			}
			return err
		})
	}
	if err == nil {
		err = in.e.Replace(bounds.lower, bounds.upper, files...)
	}
	if err != nil {
		in.e.Unstage(files...)
	}
	return err
}

// eraseUnowned deletes all state records and data except those of the intact ranges. It works from
// the spans of those, because the span of a range whose record was unreadable is unknown.
func (in *Inspection) eraseUnowned() error {
	records, err := New(in.e).Records()
	if err != nil {
		return err
	}
	b := in.e.NewBatch(true)
	defer b.Close()
	for _, r := range records {
		if in.Intact[r.Range] == nil {
			err = errors.Join(err, b.Delete(keys.RangeState(r.Range)))
		}
	}
	owners := slices.SortedFunc(maps.Values(in.Intact), func(a, b *command.State) int {
		return bytes.Compare(a.Descriptor.Span.Start, b.Descriptor.Span.Start)
	})
	owners = slices.DeleteFunc(owners, (*command.State).IsRemnant)
	for _, f := range keys.SpanFamilies {
		from := []byte{byte(f)}
		for _, st := range owners {
			lower, upper := keys.FamilySpan(f, st.Descriptor.Span)
			if err = errors.Join(err, in.erase(b, from, lower)); bytes.Compare(upper, from) > 0 {
				from = upper
			}
		}
		err = errors.Join(err, in.erase(b, from, []byte{byte(f) + 1}))
	}
	if err == nil {
		err = b.Commit(false)
	}
	if err != nil {
		return err
	}
	return in.e.Flush()
}

// erase deletes [lower, upper) unless it is empty, because every range tombstone slows down reads.
func (in *Inspection) erase(b engine.Batch, lower, upper []byte) error {
	if bytes.Compare(lower, upper) >= 0 {
		return nil
	}
	it, err := in.e.NewIter(lower, upper)
	if err != nil {
		return err
	}
	defer it.Close()
	if !it.First() {
		return it.Error()
	}
	return b.DeleteRange(lower, upper)
}
