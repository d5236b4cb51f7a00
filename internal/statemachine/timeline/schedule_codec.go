package timeline

import (
	"bytes"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
)

// These are the flags of an encoded Definition. They are stored on disk; never renumber them.
const (
	definitionCatchUp   = 1
	definitionNoOverlap = 2
)

// AppendDefinition appends the encoding of a schedule's definition.
func AppendDefinition(b []byte, d *Definition) []byte {
	var flags byte
	if d.CatchUp {
		flags |= definitionCatchUp
	}
	if d.NoOverlap {
		flags |= definitionNoOverlap
	}
	b = append(recur.AppendRule(b, &d.Rule), flags)
	return codec.AppendBytes(AppendHeaders(b, d.Headers), d.Payload)
}

// ReadDefinition decodes what AppendDefinition encoded. The result aliases the Reader's input.
func ReadDefinition(r *codec.Reader) Definition {
	rule := recur.ReadRule(r)
	flags := r.Byte()
	if flags&^(definitionCatchUp|definitionNoOverlap) != 0 {
		r.Fail("a schedule has the unknown flags %#x", flags)
	}
	return Definition{
		Rule: rule, CatchUp: flags&definitionCatchUp != 0, NoOverlap: flags&definitionNoOverlap != 0,
		Headers: ReadHeaders(r), Payload: r.Bytes(),
	}
}

// AppendSchedule appends the encoding of a schedule, without its name.
func AppendSchedule(b []byte, s *Schedule) []byte {
	b = codec.AppendNumbers(codec.AppendBool(b, s.Paused), uint64(s.Version), s.Skipped)
	b = codec.AppendPosition(binary.AppendVarint(b, s.PlannedMS), s.Pending)
	b = codec.AppendList(b, s.Postponed, func(b []byte, p *base.Position) []byte { return codec.AppendPosition(b, *p) })
	b = codec.AppendList(b, s.SpentMS, func(b []byte, ms *int64) []byte { return binary.AppendVarint(b, *ms) })
	b = AppendDefinition(b, &s.Definition)
	if s.NoOverlap {
		b = codec.AppendPosition(b, s.LastRun)
	}
	return b
}

// ReadSchedule decodes what AppendSchedule encoded. The result aliases the Reader's input.
func ReadSchedule(r *codec.Reader, name string) Schedule {
	s := Schedule{
		Name: name, Paused: r.Bool(), Version: base.Timestamp(r.Uvarint()), Skipped: r.Uvarint(),
		PlannedMS: r.Varint(), Pending: r.Position(),
		Postponed:  codec.List(r, 2, func(r *codec.Reader, p *base.Position) { *p = r.Position() }),
		SpentMS:    codec.List(r, 1, func(r *codec.Reader, ms *int64) { *ms = r.Varint() }),
		Definition: ReadDefinition(r),
	}
	if s.NoOverlap {
		s.LastRun = r.Position()
	}
	return s
}

func decodeSchedule(p base.PartitionID, name string, value []byte) (Schedule, error) {
	r := codec.NewReader(value)
	r.Format(scheduleFormat, "a schedule")
	s := ReadSchedule(&r, name)
	if s.PlannedMS < 0 {
		r.Fail("the schedule is planned up to a negative time")
	}
	if err := r.End("a schedule"); err != nil {
		return Schedule{}, corruptRecord(err, "partition %v has a corrupt record", p)
	}
	return s, nil
}

// checkTimer validates a record of keys.FamilyTimer. If the key is malformed, it returns `bad`.
func checkTimer(p base.PartitionID, suffix, value []byte, bad error) error {
	switch {
	case len(suffix) > 1 && suffix[0] == timerSchedule:
		_, err := decodeSchedule(p, string(suffix[1:]), value)
		return err
	case len(suffix) > 9 && suffix[0] == timerPlanIndex && suffix[1] < 0x80 &&
		bytes.Equal(value, []byte{planIndexFormat}):
		return nil
	}
	return bad
}
