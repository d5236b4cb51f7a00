package session

import (
	"github.com/almanacdb/almanac/internal/network/wire"
)

// RequestRefresh makes NeedsRefresh true until the next refresh.
func (m *Machine) RequestRefresh() { m.session.unsent.requested = true }

// Answered adds deliveries to wire.SessionOpen.Answered. A refresh that fails does not repeat them,
// because the commit of their answers has the same effect.
func (m *Machine) Answered(deliveries []wire.Claim) {
	if m.session.phase != phaseOpen {
		return
	}
	m.session.unsent.answered = append(m.session.unsent.answered, deliveries...)
	m.RequestRefresh()
}

// NeedsRefresh reports whether the leader should hear from the session before its periodic refresh.
func (m *Machine) NeedsRefresh(limit Limit) bool {
	u := &m.session.unsent
	return u.requested || len(u.returned) > 0 || m.HasUnsentCredits(limit)
}

// NextRefresh returns the message that opens or refreshes the session. If a refresh fails, the
// caller may send the next one, which repeats everything. If the opening message
// fails, the caller must close the session. `clientSilent` says that the client has stopped
// pinging.
func (m *Machine) NextRefresh(limit Limit, clientSilent bool) wire.SessionOpen {
	s := &m.session
	subscriber := m.subscriber
	s.granted.sent = m.allowed(limit)
	s.taken.sent = m.deadlinesStarted()
	s.returning = append(s.returning, s.unsent.returned...)
	member := subscriber.AsMember()
	message := wire.SessionOpen{
		Session:      s.id,
		Topic:        subscriber.Topic,
		Partitions:   m.partitions,
		Group:        subscriber.Group,
		Member:       member,
		Refresh:      s.phase != phaseOpening,
		Granted:      s.granted.sent,
		Taken:        s.taken.sent,
		Returned:     s.returning,
		Claims:       s.unsent.claims,
		Takers:       m.takers(s.taken.confirmed, s.taken.sent),
		Heartbeat:    subscriber.heartbeat,
		ClientSilent: clientSilent && member.Roams(),
	}
	if !message.Refresh && subscriber.Name != "" {
		message.Takers = append([]wire.Taker{{Name: subscriber.Name}}, message.Takers...)
	}
	if subscriber.Window > 0 {
		message.Window = uint32(max(1, subscriber.Window/subscriber.machines))
		message.Ranges = uint32(subscriber.machines)
		message.Sent = subscriber.sent
		message.Answered = s.unsent.answered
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
func (m *Machine) Refreshed(request *wire.SessionOpen, response *wire.SessionOpened) (Forecast, bool) {
	s := &m.session
	if s.id != request.Session {
		return OutOfCredits, false
	}
	forecast := forecastOf(request, response)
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

func forecastOf(request *wire.SessionOpen, response *wire.SessionOpened) Forecast {
	if request.Granted <= response.Next {
		return OutOfCredits
	}
	if response.More {
		return MoreEvents
	}
	return OutOfEvents
}

// Pause returns the reason for which the leader has paused deliveries, or wire.NotPaused.
func (m *Machine) Pause() wire.Pause { return m.session.pause }
