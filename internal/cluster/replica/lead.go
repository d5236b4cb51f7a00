package replica

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// recordLead appends a SetLead command if the cluster's lead over its clocks has changed (T6). The
// leader calls it before it appends a command with the time ts, so the range learns of a jump
// before its clock makes that jump.
func (l *leaderState) recordLead(ts base.Timestamp) {
	medianMS, recordable := l.medianClock()
	if !recordable {
		return
	}
	nowMS := max(ts, l.lastTimestamp, l.lastTime, l.r.state.Clock).Millis()
	lead := l.lead.Updated(nowMS, medianMS)
	if lead == l.lead {
		return
	}
	l.lead = lead
	done := func(res command.Result, err error) {
		if res.Outcome(err) != nil {
			l.lead = l.r.state.Lead // The next command tries again.
		}
	}
	if l.r.state.FeatureLevel < command.LeadLevel {
		raise := &command.RaiseFeature{Level: command.LeadLevel}
		l.proposeInternal(command.Header{Kind: command.KindRaiseFeature}, raise, 0, done)
	}
	l.proposeInternal(command.Header{Kind: command.KindSetLead}, &command.SetLead{Lead: lead}, 0, done)
}

// medianClock returns a lower bound on the median wall clock, and whether the leader may record a
// lead over it.
func (l *leaderState) medianClock() (ms int64, recordable bool) {
	ms, reported := l.r.env.MedianClock()
	return ms, reported && l.r.opts.Features.Level() >= command.LeadLevel
}

// remainingLead returns the range's lead, unless that has ended while the range was idle.
func (l *leaderState) remainingLead(nowMS int64) base.Lead {
	if medianMS, recordable := l.medianClock(); recordable && !base.Leads(nowMS, medianMS) {
		return base.Lead{}
	}
	return l.r.state.Lead
}

// leadUnrecordable reports whether the cluster may have a lead that the range cannot learn of. A
// sweep would then delete data early.
func (l *leaderState) leadUnrecordable(nowMS int64) bool {
	medianMS, recordable := l.medianClock()
	return !recordable && base.Leads(nowMS, medianMS)
}
