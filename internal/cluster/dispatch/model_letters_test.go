package dispatch

import (
	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// blockedByLetter reports whether a dead letter blocks a key.
func (m *model) blockedByLetter(k laneKey, key string) bool {
	for pos, blocks := range m.lanes[k].blocking {
		if blocks && key != "" && m.keys[k.part][pos] == key {
			return true
		}
	}
	return false
}

// mayWait reports whether an event may stay undelivered although a member has credits. The events
// of a blocked key can stop the others only by filling a retry list that a user has limited.
func (m *model) mayWait(k laneKey, pos base.Position) bool {
	g, _, err := timeline.ReadGroup(m.e, k.part, k.group)
	must(m.t, err)
	return m.blockedByLetter(k, m.keys[k.part][pos]) || (g.BlockedKeys > 0 && g.Policy.LimitsRetries())
}

// changeLetter redrives or purges a dead letter, and tells the dispatcher what a replica would.
func (m *model) changeLetter(k laneKey, d timeline.DeadLetter, redrive bool) {
	var unblocked []timeline.GroupKey
	b := m.e.NewBatch(true)
	out, retrying, err := timeline.ApplyDeadLetterOp(eventEnv(b, 0).ReportingUnblocked(&unblocked),
		&timeline.DeadLetterOp{Partition: k.part, Group: k.group, Numbers: []uint64{d.Number}, Redrive: redrive})
	must(m.t, err)
	must(m.t, b.Commit(false))
	l := m.lanes[k]
	if out[0] != timeline.Full {
		delete(l.blocking, d.Event.Position)
	} else if m.blockedByLetter(k, string(d.Event.OrderingKey)) {
		m.t.Fatalf("the retry of %v of %v was refused, although its key is blocked", d.Event.Position, k)
	}
	for _, pos := range retrying {
		l.settled[pos], l.attempts[pos], l.back[pos] = false, 0, true
		l.retries[pos] = timeline.Retry{Position: pos}
	}
	if len(retrying) > 0 {
		must(m.t, m.d.Changed(m.e, &command.GroupChange{Partition: k.part, Group: k.group, Retrying: retrying}))
	}
	for _, key := range unblocked {
		m.d.Unblocked(key)
	}
}

// endBlocks retries or purges each dead letter that blocks its key, and reports whether there was
// one.
func (m *model) endBlocks() (found bool) {
	for _, p := range modelParts {
		page, err := timeline.ReadDeadLetters(m.e, p, 2, 0, 0)
		must(m.t, err)
		for _, d := range page.DeadLetters {
			if d.BlocksKey {
				m.changeLetter(laneKey{p, 2}, d, rapid.Bool().Draw(m.t, "redrive"))
				found = true
			}
		}
	}
	return found
}

// Exhaust uses up the attempts of the events that the members of the ordered group hold.
func (m *model) Exhaust(t *rapid.T) {
	m.pump(true)
	for _, p := range modelParts {
		l := m.lanes[laneKey{p, 2}]
		b := timeline.SettleBatch{Partition: p, Group: 2, Generation: timeline.InRound(l.generation, timeline.AnyRound)}
		for _, pos := range m.events[p] {
			if _, held := l.held[pos]; held && rapid.Bool().Draw(t, "fails") {
				b.Failures = append(b.Failures, timeline.Failure{
					Position: pos, Kind: timeline.FailureGiveUp, Attempt: l.attempts[pos], DelayMS: timeline.NoAttemptsLeft,
				})
			}
		}
		if len(b.Failures) > 0 {
			m.fail(&timeline.Settle{Batches: []timeline.SettleBatch{b}})
		}
	}
}
