package replica

import (
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// addExecutions adds the starts and workers of the deliveries that a proposal ends, for their jobs'
// records. A proposal stays valid without them, so errors are left to the state machine.
func (l *leaderState) addExecutions(now clock.Mono, kind command.Kind, p *Proposal) {
	if l.events == nil || l.r.state.FeatureLevel < timeline.AttemptsLevel || !kind.EndsDeliveries() {
		return
	}
	c, err := command.Decode(p.Envelope)
	if err != nil {
		return
	}
	switch body := c.Body.(type) {
	case *timeline.Settle:
		nowMS := l.knownOracleTime(now)
		changed := false
		for i := range body.Batches {
			added := l.events.AddExecutions(nowMS, &body.Batches[i])
			changed = changed || added
		}
		if changed {
			p.Envelope = encodeInternal(c.Header, body)
		}
	case *timeline.WriteRecords:
		p.Envelope = command.AddExecutions(p.Envelope, body, l.events.AddExecution)
	case *twophase.Prewrite:
		l.recordRetries(now, body.Items)
	}
}

// knownOracleTime is like oracleTime, but returns 0 instead of a range clock that may be far
// behind.
func (l *leaderState) knownOracleTime(now clock.Mono) int64 {
	if _, _, known := l.r.env.OracleAnchor(); !known {
		return 0
	}
	ms, _ := l.oracleTime(now)
	return ms
}

// recordRetries appends the assignments of the retried deliveries that a transaction acks.
func (l *leaderState) recordRetries(now clock.Mono, items []timeline.Item) {
	anyQueued := false
	for i := range items {
		if ack := items[i].Ack; ack != nil {
			queued := l.events.RecordRetry(items[i].Partition, ack)
			anyQueued = anyQueued || queued
		}
	}
	if anyQueued && !l.paused() {
		l.proposeAssignments(now)
	}
}
