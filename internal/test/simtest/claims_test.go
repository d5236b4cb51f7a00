package simtest

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Like a real gateway, a simulated member identifies itself once the feature level allows that, and
// claims its unrecorded deliveries in each new session (E13).

// identity is the state that all sessions of a member share.
type identity struct {
	wire.Member
	unrecorded []*passed // oldest first
}

// passed is a delivery that a gateway has passed to its client.
type passed struct {
	wire.Claim
	member *member // the member whose session has numbered the delivery; nil if none has
	number uint64
	taken  bool // the application has it
}

func (w *World) newIdentity(kind timeline.MemberKind) *identity {
	w.load.identities++
	return &identity{Member: wire.Member{ID: w.load.identities, Kind: kind}}
}

// identified reports whether the member's gateway, which must be up, names its members.
func (m *member) identified() bool {
	p := m.w.cfg.Mutation
	return m.gw.store.Level() >= command.AssignLevel && (p == nil || !p.anonymous)
}

// renumber makes the range's unrecorded deliveries the first ones of a new session, and returns the
// claims for them.
func (m *member) renumber() (claims []wire.Claim) {
	if !m.identified() {
		m.who.unrecorded = nil
	}
	for _, p := range m.who.unrecorded {
		if m.w.owner(keys.Partition(partition(p.Partition))).Range == m.r {
			p.member, p.number = m, uint64(len(claims))
			claims = append(claims, p.Claim)
		} else if p.member == m {
			p.member = nil
		}
	}
	return claims
}

// taken returns the number below which the application has taken the session's deliveries.
func (m *member) taken() uint64 {
	if i := slices.IndexFunc(m.who.unrecorded, func(p *passed) bool { return p.member == m && !p.taken }); i >= 0 {
		return m.who.unrecorded[i].number
	}
	return m.got
}

// forget drops the session's taken deliveries below a number.
func (m *member) forget(below uint64) {
	m.who.unrecorded = slices.DeleteFunc(m.who.unrecorded, func(p *passed) bool {
		return p.member == m && p.taken && p.number < below
	})
}

// reportTakenSoon refreshes the session early if the application has taken further deliveries.
func (m *member) reportTakenSoon() {
	session := m.session
	m.w.after(100*time.Millisecond, func() {
		switch {
		case session == 0 || m.session != session || m.taken() <= m.told:
		case m.telling:
			m.reportTakenSoon()
		default:
			m.tell(session)
		}
	})
}
