package session

import (
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// RequestRefresh makes NeedsRefresh true until the next refresh.
func (m *Machine) RequestRefresh() { m.session.unsent.requested = true }

// Extend adds the extension of an ack deadline to the next refresh. Only members without an ID
// extend deadlines in this way, and get no response.
func (m *Machine) Extend(c *wire.Claim) {
	u := &m.session.unsent
	u.extensions = append(u.extensions, wire.Extension{Partition: c.Partition, Position: c.Position, ByMS: c.ExtendMS})
}

// NeedsRefresh reports whether the leader should hear from the session before its periodic refresh.
func (m *Machine) NeedsRefresh(limit Limit) bool {
	u := &m.session.unsent
	hasNews := len(u.returned) > 0 || len(u.extensions) > 0
	return u.requested || hasNews || m.HasUnsentCredits(limit)
}

// NextRefresh returns the message that opens or refreshes the session. If a refresh fails, the
// caller may send the next one, which repeats everything but the extensions. If the opening message
// fails, the caller must close the session. `clientSilent` says that the client has stopped
// pinging.
func (m *Machine) NextRefresh(level uint32, limit Limit, clientSilent bool) wire.SessionOpen {
	s := &m.session
	subscriber := m.subscriber
	s.granted.sent = m.allowed(limit)
	s.taken.sent = m.deadlinesStarted()
	s.returning = append(s.returning, s.unsent.returned...)
	message := wire.SessionOpen{
		Session:    s.id,
		Topic:      subscriber.Topic,
		Partitions: m.partitions,
		Group:      subscriber.Group,
		Member:     subscriber.MemberAt(level),
		Refresh:    s.phase != phaseOpening,
		Granted:    s.granted.sent,
		Taken:      s.taken.sent,
		Returned:   s.returning,
		Extended:   s.unsent.extensions,
	}
	if message.Member.ID != 0 {
		message.Claims = s.unsent.claims
		message.Takers = m.takers(s.taken.confirmed, s.taken.sent)
		message.ClientSilent = clientSilent && message.Member.Roams()
	}
	if subscriber.Window > 0 {
		message.Window = uint32(max(1, subscriber.Window/subscriber.machines))
		message.Ranges = uint32(subscriber.machines)
		message.Sent = subscriber.sent
	}
	if level >= command.TakenLevel {
		message.Heartbeat = subscriber.heartbeat
	}
	s.unsent = unsent{}
	return message
}

// Forecast says whether a leader is about to use the credits that it has left.
type Forecast uint8

// These are the forecasts.
const (
	OutOfCredits Forecast = iota // the leader has used all its credits
	MoreEvents                   // deliveries may follow without a new event
	OutOfEvents                  // the leader waits for a new event
)

// Refreshed handles the leader's response to a result of NextRefresh. It reports false and changes
// nothing if that session has been closed since.
func (m *Machine) Refreshed(level uint32, request *wire.SessionOpen, response *wire.SessionOpened) (Forecast, bool) {
	s := &m.session
	if s.id != request.Session {
		return OutOfCredits, false
	}
	forecast := m.forecast(level, request, response)
	s.phase = max(s.phase, phaseOpen) // The session's end can overtake this response.
	s.granted.confirmed = request.Granted
	s.taken.confirmed = request.Taken
	s.returning = nil
	s.pause = response.Pause
	m.settleReceipts(request.Taken, true)

	recorded := response.Recorded
	if request.Member.ID == 0 {
		recorded = request.Taken // The leader records nothing for this member.
	}
	m.forgetRecorded(recorded)
	if response.Stale {
		m.subscriber.stale = true
	}

	// The response follows all earlier deliveries on one connection, so the missing ones are lost.
	m.skipTo(response.Next)

	// The heartbeat tells the other ranges that the client makes progress with this one.
	if response.Answers > s.answers && m.subscriber.machines > 1 {
		m.subscriber.heartbeat += response.Answers - s.answers
		s.answers = response.Answers
	}
	return forecast, true
}

func (m *Machine) forecast(level uint32, request *wire.SessionOpen, response *wire.SessionOpened) Forecast {
	if request.Granted <= response.Next {
		return OutOfCredits
	}
	// An older leader does not say whether it will use new credits, so its next response decides.
	undecided := level < command.SupplyLevel && request.Granted > m.session.granted.confirmed
	if response.More || undecided {
		return MoreEvents
	}
	return OutOfEvents
}

// Pause returns the reason for which the leader has paused deliveries, or wire.NotPaused.
func (m *Machine) Pause() wire.Pause { return m.session.pause }
