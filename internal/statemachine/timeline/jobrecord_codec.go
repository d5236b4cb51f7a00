package timeline

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// These are the flags of jobRecordFormatFlags.
const (
	recordWakesOnChange = 1 << iota
	recordCancelling
	recordHasCarried
	recordKnowsKey
	recordExpired
	recordHasAttempts
	recordOnlyAttempts
)

func (r *jobRecord) flags() byte {
	return codec.Flag(recordWakesOnChange, r.wakesOnChange) | codec.Flag(recordCancelling, r.cancelling) |
		codec.Flag(recordHasCarried, r.carried > 0) | codec.Flag(recordKnowsKey, r.knowsKey) |
		codec.Flag(recordExpired, r.expired) |
		codec.Flag(recordHasAttempts, r.attempts != attemptHistory{}) | codec.Flag(recordOnlyAttempts, r.onlyAttempts)
}

// format returns the oldest format that can store the record.
func (r *jobRecord) format() byte {
	switch flags := r.flags(); {
	case flags >= recordHasCarried:
		return jobRecordFormatFlags
	case flags != 0:
		return jobRecordFormatWorkflow
	}
	return jobRecordFormat
}

// appendRecordHead appends the format, and the fields that depend on it.
func appendRecordHead(b []byte, r *jobRecord) []byte {
	format := r.format()
	b = append(b, format)
	switch format {
	case jobRecordFormatWorkflow:
		b = codec.AppendBool(codec.AppendBool(b, r.wakesOnChange), r.cancelling)
	case jobRecordFormatFlags:
		b = append(b, r.flags())
		if r.carried > 0 {
			b = codec.AppendNumbers(b, uint64(r.carried))
		}
		if r.knowsKey {
			b = codec.AppendNumbers(b, r.keyDigest)
		}
		if r.attempts != (attemptHistory{}) {
			b = appendAttemptHistory(b, &r.attempts)
		}
	}
	return b
}

func readRecordHead(d *codec.Reader, r *jobRecord) {
	format := d.Byte()
	switch format {
	case jobRecordFormatWorkflow:
		r.wakesOnChange = d.Bool()
		r.cancelling = d.Bool()
	case jobRecordFormatFlags:
		flags := d.Byte()
		r.wakesOnChange = flags&recordWakesOnChange != 0
		r.cancelling = flags&recordCancelling != 0
		if flags&recordHasCarried != 0 {
			r.carried = d.Uint32()
		}
		r.expired = flags&recordExpired != 0
		r.knowsKey = flags&recordKnowsKey != 0
		if r.knowsKey {
			r.keyDigest = d.Uvarint()
		}
		if flags&recordHasAttempts != 0 {
			r.attempts = readAttemptHistory(d)
		}
		r.onlyAttempts = flags&recordOnlyAttempts != 0
		if flags != r.flags() {
			d.Fail("the flags %x do not match the fields of their record", flags)
		}
	}
	if format != r.format() {
		d.Fail("the record has the format %d, but its fields need the format %d", format, r.format())
	}
}

func appendRecord(b []byte, r *jobRecord) []byte {
	b = appendRecordHead(b, r)
	b = AppendHandle(b, r.handle, r.position)
	b = codec.AppendBytes(b, r.messageID)
	b = codec.AppendNumbers(b, uint64(r.entries), r.nameBytes, r.valueBytes)
	b = codec.AppendNumbers(b, uint64(r.wakeMS), uint64(r.checkMS), uint64(r.endedMS))
	b = codec.AppendBytes(b, r.progress)
	b = codec.AppendBool(append(b, byte(r.outcome)), r.hasResult)
	return codec.AppendBytes(b, r.result)
}

func decodeRecord(pos base.Position, value []byte) (*jobRecord, error) {
	const what = "a job's record"
	d := codec.NewReader(value)
	r := &jobRecord{position: pos}
	if len(value) > 0 && (value[0] == jobRecordFormatWorkflow || value[0] == jobRecordFormatFlags) {
		readRecordHead(&d, r)
	} else {
		d.Format(jobRecordFormat, what)
	}
	r.handle = ReadHandle(&d, pos)
	r.messageID = d.Text()
	r.entries = d.Uint32()
	r.nameBytes = d.Uvarint()
	r.valueBytes = d.Uvarint()
	r.wakeMS = readTime(&d)
	r.checkMS = readTime(&d)
	r.endedMS = readTime(&d)
	r.progress = d.Bytes()
	r.outcome = JobStatus(d.Byte())
	r.hasResult = d.Bool()
	r.result = d.Bytes()
	if (r.checkMS == 0) == (r.endedMS == 0) || r.checkMS < 0 || r.endedMS < 0 {
		d.Fail("the record must have either the time of its next check or that of its end")
	}
	if err := d.End(what); err != nil {
		return nil, corruptRecord(err, "cannot decode the record of the job at %v", pos)
	}
	return r, nil
}

func readTime(d *codec.Reader) int64 { return int64(d.Uvarint()) }

// appendEntry omits the name, which is part of the key.
func appendEntry(b []byte, e *Entry) []byte {
	if e.Start == nil {
		return appendEntryFields(append(b, entryFormat), e)
	}
	b = appendEntryFields(append(b, entryFormatStart), e)
	return codec.AppendBytes(b, e.Start)
}

func readStart(d *codec.Reader) []byte {
	start := d.Bytes()
	if start == nil {
		d.Fail("the start of a signal must not be empty")
	}
	return start
}

func appendEntryFields(b []byte, e *Entry) []byte {
	b = append(b, byte(e.State))
	b = codec.AppendNumbers(b, uint64(e.Number), uint64(e.AtMS), uint64(e.UntilMS))
	return appendSender(codec.AppendBytes(b, e.Value), e.Sender)
}

func readEntryFields(d *codec.Reader, name string) Entry {
	return Entry{
		Name: name, State: EntryState(d.Byte()), Number: d.Uint32(), AtMS: readTime(d), UntilMS: readTime(d),
		Value: d.Bytes(), Sender: readSender(d),
	}
}

func decodeEntry(name string, value []byte) (*Entry, error) {
	d := codec.NewReader(value)
	format := byte(entryFormat)
	if len(value) > 0 && value[0] == entryFormatStart {
		format = entryFormatStart
	}
	d.Format(format, "a job's step")
	e := readEntryFields(&d, name)
	if format == entryFormatStart {
		e.Start = readStart(&d)
	}
	if e.State < EntryValue || e.State > EntryTimedOut {
		d.Fail("a step has the unknown state %d", e.State)
	}
	if err := d.End("a job's step"); err != nil {
		return nil, corruptRecord(err, "cannot decode the step %q of a job", name)
	}
	return &e, nil
}

// appendSender needs only two bytes for the zero ID, which all but signals have.
func appendSender(b []byte, id base.RequestID) []byte {
	return codec.AppendNumbers(b, id.Client, id.Number)
}

func readSender(d *codec.Reader) base.RequestID {
	return base.RequestID{Client: d.Uvarint(), Number: d.Uvarint()}
}

// timeEntry is a decoded key of indexByCheck or indexByEnd.
type timeEntry struct {
	ms       int64
	position base.Position
	owner    base.GroupID
}

// decodeTimeEntry decodes what follows the index's byte in a key.
func decodeTimeEntry(b []byte) (e timeEntry, ok bool) {
	if len(b) <= 8+positionBytes {
		return e, false
	}
	pos, rest, _ := keys.DecodePosition(b[8:])
	owner, valid := decodeFinalNumber(rest)
	e = timeEntry{int64(binary.BigEndian.Uint64(b)), pos, base.GroupID(owner)}
	return e, valid && e.ms > 0
}

// checkJobRecord is like checkOfGroup, for keys.FamilyJob.
func checkJobRecord(key, value []byte, bad error) (err error) {
	if len(key) <= positionBytes {
		return bad
	}
	pos, rest, _ := keys.DecodePosition(key[1:])
	switch key[0] {
	case kindRecord:
		if len(rest) > 0 {
			return bad
		}
		_, err = decodeRecord(pos, value)
	case kindEntry:
		if len(rest) == 0 {
			return bad
		}
		_, err = decodeEntry(string(rest), value)
	case kindAttempt:
		if len(rest) != 1 || rest[0] >= MaxFailedAttempts {
			return bad
		}
		_, err = decodeFailedAttempt(pos, value)
	case indexByID, indexByHandle:
		if len(key) != 1+8+positionBytes || len(value) > 0 {
			return bad
		}
	case indexByCheck, indexByEnd:
		if _, valid := decodeTimeEntry(key[1:]); !valid || len(value) > 0 {
			return bad
		}
	default:
		return bad
	}
	return err
}

// actionExtended is set in the action of an encoded write that has WithStep, or that ends with a
// Finish, a Start or KnownSignals.
const actionExtended = 0x80

// IsExtended reports whether the write has a field that requires feature level 10.
func (w *RecordWrite) IsExtended() bool {
	return w.Finish != nil || w.Start != nil || w.KnownSignals != nil || w.WithStep
}

// AppendRecordWrite appends a write without its partition.
func AppendRecordWrite(b []byte, w *RecordWrite) []byte {
	action := byte(w.Action) | codec.Flag(actionExtended, w.IsExtended())
	b = AppendRef(append(b, action), &w.Event)
	b = codec.AppendNumbers(b, uint64(w.Group), w.Generation, uint64(w.Attempt), w.Member)
	b = codec.AppendBytes(b, w.Name)
	b = codec.AppendBytes(codec.AppendBool(b, w.HasValue), w.Value)
	b = binary.AppendVarint(b, *w.timeField())
	b = codec.AppendList(b, w.Awaited, func(b []byte, name *string) []byte { return codec.AppendBytes(b, *name) })
	b = appendSender(b, w.Sender)
	switch {
	case w.Finish != nil:
		return appendIndexes(codec.AppendNumbers(b, uint64(w.Finish.Run)), w.Finish.Signals)
	case w.Start != nil:
		return codec.AppendBytes(b, w.Start)
	case w.KnownSignals != nil:
		return codec.AppendNumbers(b, uint64(*w.KnownSignals))
	case w.Action == ActionRewrite:
		return appendRewrite(b, w.Rewrite)
	case w.Action != ActionSuspendWorkflow:
		return b
	}
	s := &w.Suspension
	b = codec.AppendNumbers(b, uint64(s.Steps), uint64(s.Signals), uint64(s.UntilMS))
	return codec.AppendBool(b, s.Cancelling)
}

// ReadRecordWrite is the inverse of AppendRecordWrite.
func ReadRecordWrite(d *codec.Reader, p base.PartitionID) RecordWrite {
	action := d.Byte()
	w := RecordWrite{
		Partition: p, Action: RecordAction(action &^ actionExtended),
		Event: readRef(d),
		Group: base.GroupID(d.Uvarint()), Generation: d.Uvarint(), Attempt: d.Uint32(), Member: d.Uvarint(),
		Name: d.Text(), HasValue: d.Bool(), Value: d.Bytes(),
	}
	*w.timeField() = d.Varint()
	w.Awaited = codec.List(d, 2, func(d *codec.Reader, name *string) { *name = d.Text() })
	w.Sender = readSender(d)
	if w.SentMS < 0 {
		d.Fail("a signal has the negative time %d", w.SentMS)
	}
	if w.Action == ActionSuspendWorkflow {
		w.Suspension = Suspension{Steps: d.Uint32(), Signals: d.Uint32(), UntilMS: readTime(d), Cancelling: d.Bool()}
	}
	if w.Action == ActionRewrite {
		w.Rewrite = readRewrite(d)
	}
	if action&actionExtended != 0 {
		readExtension(d, &w)
	}
	if w.Action < ActionStep || w.Action > ActionWake {
		d.Fail("a write to a job's record has the unknown action %d", w.Action)
	}
	return w
}

func readExtension(d *codec.Reader, w *RecordWrite) {
	switch w.Action {
	case ActionFinish:
		w.Finish = &Finish{Run: d.Uint32(), Signals: readIndexes(d)}
	case ActionSignal:
		w.Start = readStart(d)
	case ActionSuspendWorkflow:
		w.WithStep = true
	case ActionStep:
		w.KnownSignals = new(d.Uint32())
	default:
		d.Fail("the action %d has no extension", w.Action)
	}
}

// timeField returns the field that is encoded after the value. A signal has no duration, and below
// feature level 8 it has 0 in that place.
func (w *RecordWrite) timeField() *int64 {
	switch w.Action {
	case ActionSignal:
		return &w.SentMS
	case ActionWake:
		return &w.Suspension.UntilMS
	}
	return &w.DurationMS
}

func appendRewrite(b []byte, x *Rewrite) []byte {
	b = codec.AppendNumbers(b, uint64(x.Seen), uint64(x.LastMS), uint64(x.Keep))
	b = codec.AppendList(b, x.Entries, func(b []byte, value *[]byte) []byte { return codec.AppendBytes(b, *value) })
	return appendIndexes(b, x.Signals)
}

func appendIndexes(b []byte, indexes []uint32) []byte {
	return codec.AppendList(b, indexes, func(b []byte, i *uint32) []byte { return codec.AppendNumbers(b, uint64(*i)) })
}

func readIndexes(d *codec.Reader) []uint32 {
	return codec.List(d, 1, func(d *codec.Reader, i *uint32) { *i = d.Uint32() })
}

func readRewrite(d *codec.Reader) *Rewrite {
	x := &Rewrite{
		Seen: d.Uint32(), LastMS: readTime(d), Keep: d.Uint32(),
		Entries: codec.List(d, 1, func(d *codec.Reader, value *[]byte) { *value = d.Bytes() }),
		Signals: readIndexes(d),
	}
	if x.Keep > x.Seen || len(x.Entries) == 0 {
		d.Fail("a rewrite keeps %d of %d entries, and adds %d", x.Keep, x.Seen, len(x.Entries))
	}
	return x
}

// These are the flags of an encoded JobView. All but the first require WorkflowLevel.
const (
	viewHasResult = 1 << iota
	viewCancelling
	viewHasSignalCount
	viewHasSeed
	viewExpired     // requires JobHeadersLevel
	viewHasAttempts // requires AttemptsLevel
)

func (j *JobView) flags() byte {
	return codec.Flag(viewHasResult, j.HasResult) | codec.Flag(viewCancelling, j.Cancelling) |
		codec.Flag(viewHasSignalCount, j.SignalCount > 0) | codec.Flag(viewHasSeed, j.Seed != "") |
		codec.Flag(viewExpired, j.Expired) |
		codec.Flag(viewHasAttempts, len(j.Attempts) > 0)
}

// AppendJobView appends the encoding of a job for another node.
func AppendJobView(b []byte, j *JobView) []byte {
	b = codec.AppendPosition(append(b, byte(j.Status)), j.Position)
	b = codec.AppendNumbers(b, uint64(j.Revision), uint64(j.Failures), uint64(j.NextMS), uint64(j.EndedMS))
	b = codec.AppendBytes(codec.AppendBytes(b, j.Error), j.Progress)
	b = append(b, j.flags())
	if j.SignalCount > 0 {
		b = codec.AppendNumbers(b, uint64(j.SignalCount))
	}
	if j.Seed != "" {
		b = codec.AppendBytes(b, j.Seed)
	}
	if len(j.Attempts) > 0 {
		b = codec.AppendList(b, j.Attempts, appendAttempt)
	}
	b = codec.AppendBytes(b, j.Result)
	entry := func(b []byte, e *Entry) []byte { return appendEntryFields(codec.AppendBytes(b, e.Name), e) }
	return codec.AppendList(codec.AppendList(b, j.Steps, entry), j.Signals, entry)
}

// ReadJobView is the inverse of AppendJobView.
func ReadJobView(d *codec.Reader, j *JobView) {
	entry := func(d *codec.Reader, e *Entry) { *e = readEntryFields(d, d.Text()) }
	*j = JobView{
		Status: JobStatus(d.Byte()), Position: d.Position(),
		Revision: base.Timestamp(d.Uvarint()), Failures: d.Uint32(), NextMS: readTime(d), EndedMS: readTime(d),
		Error: d.Text(), Progress: d.Bytes(),
	}
	flags := d.Byte()
	j.HasResult = flags&viewHasResult != 0
	j.Cancelling = flags&viewCancelling != 0
	j.Expired = flags&viewExpired != 0
	if flags&viewHasSignalCount != 0 {
		j.SignalCount = d.Uint32()
	}
	if flags&viewHasSeed != 0 {
		j.Seed = d.Text()
	}
	if flags&viewHasAttempts != 0 {
		j.Attempts = codec.List(d, 5, readAttempt)
	}
	if flags != j.flags() {
		d.Fail("the flags %x do not match the fields of their job", flags)
	}
	j.Result = d.Bytes()
	j.Steps = codec.List(d, 8, entry)
	j.Signals = codec.List(d, 8, entry)
}
