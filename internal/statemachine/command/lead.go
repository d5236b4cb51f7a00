package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// LeadLevel is the feature level that introduced SetLead.
const LeadLevel = 10

// SetLead is the command that tells a topic's range how far its clock is ahead of real time (T6).
type SetLead struct {
	Lead base.Lead
}

func encodeSetLead(s *SetLead) parts { return parts{body: appendLead(nil, s.Lead)} }

func decodeSetLead(d bodyDecoder) (*SetLead, error) {
	s := &SetLead{Lead: readLead(&d.Reader)}
	return s, d.finish()
}

func applySetLead(a application, s *SetLead) (Result, error) {
	a.state.Lead = s.Lead
	return Result{}, nil
}

func appendLead(b []byte, l base.Lead) []byte {
	return codec.AppendNumbers(b, uint64(l.MS), uint64(l.SinceMS))
}

func readLead(d *codec.Reader) base.Lead {
	ms, sinceMS := d.Uvarint(), d.Uvarint()
	if max(ms, sinceMS) > uint64(base.MaxTimestamp.Millis()) {
		d.Fail("a lead of %d ms since the time %d exceeds the maximum timestamp", ms, sinceMS)
	}
	return base.Lead{MS: int64(ms), SinceMS: int64(sinceMS)}
}
