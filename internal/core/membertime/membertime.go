// Package membertime defines the timers on which a stream's client, its gateway and the leaders of
// its topic must agree (E13). Released clients and nodes rely on these values.
//
// The ack deadline alone decides how long a member keeps a job that it has taken. These timers
// decide only how soon the member moves to another node, and when its prefetched events return:
//
//   - Lease < NodeSilence. A client never moves during a lease, so a stream that breaks then shows
//     that its client has left.
//   - Refresh < Contact < LeaderSilence. One late response does not end a session.
//   - Contact + NodeSilence < Session, and LeaderSilence + Ping < Session. A client has discarded
//     its prefetched events before another member gets them, whether its node falls silent or ends
//     the stream. Only a saturated link can delay that.
//   - 2 × TakenReport + Record < 1 s. A job is in the log after a second.
package membertime

import "time"

// These timers run between a client and its gateway.
const (
	// Ping is the interval between a client's pings.
	Ping = 500 * time.Millisecond
	// NodeSilence is how long a client stays with a node after its last sign of life.
	NodeSilence = 4 * Ping
	// Lease is how long after a pong the gateway relies on that. The margin covers clock drift.
	Lease = NodeSilence * 95 / 100
)

// These timers run between a gateway and a leader.
const (
	// Refresh is the interval at which a gateway refreshes an idle session.
	Refresh = time.Second
	// Contact is how long after a leader's response the gateway sends pongs.
	Contact = Refresh * 3 / 2
	// LeaderSilence is how long after a leader's response the gateway considers it unreachable.
	LeaderSilence = 3 * Refresh
	// Relay is the time within which one range learns of a member's progress in another. That takes
	// two refreshes.
	Relay = 3 * Refresh
	// Session is how long a leader waits for a refresh, or for an absent member's claims.
	Session = 2 * LeaderSilence
)

// PollerAttempt returns how long a polling client waits for one node to confirm an update. Such a
// client tries one node at a time, so it can notice the end of an outage that much later.
func PollerAttempt(ackDeadline time.Duration) time.Duration {
	return min(ackDeadline/3, 10*time.Second)
}

// These timers postpone the recording of a delivery, so that short jobs cost no write.
const (
	// TakenReport is how long a client, and then its gateway, waits for another message that can
	// carry the news that the application has taken an event.
	TakenReport = 100 * time.Millisecond
	// Record is how long after that news the leader records the delivery.
	Record = 500 * time.Millisecond
)
