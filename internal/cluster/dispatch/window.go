package dispatch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// CronosDB's clients ack through any node, and do not report what their applications take. Their
// sessions have a window, which limits the deliveries in flight and infers the client's progress
// from its answers, which are its acks and nacks.

// maxProbePause caps the pause between probes, in ack deadlines. The pause doubles, because a probe
// of a hung client delays its event, and any later event with the same ordering key.
const maxProbePause = 32

// probeState says whether the client of a window is suspected to hang.
type probeState uint8

const (
	notProbed   probeState = iota // the client answers, or has worked through its buffer since it hung
	probePaused                   // it has answered nothing for a whole ack deadline
	probeDue                      // it gets one event now, even if other members are idle
)

// window is the flow control of one session. The zero value stands for a session without a window.
type window struct {
	size   int // maximum number of deliveries in flight that the client has not answered
	freed  int // deliveries in flight whose answers are being committed
	ranges int // see SessionUpdate.Ranges

	answers   uint64 // number of answers to the session's deliveries
	heartbeat uint64 // number of answers in all ranges, if there are several
	reached   uint64 // the number that follows the delivery with the latest answer
	caughtUp  uint64 // the heartbeat at which the client has answered everything sent to it so far

	probe        probeState
	nextProbe    clock.Mono
	probePauseMS int64
}

// windowMark is a delivery's snapshot of its session's window.
type windowMark struct {
	progress uint64 // window.progress when the ack deadline last started
	caughtUp uint64 // window.caughtUp when the ack deadline first started
	freed    bool   // the delivery counts in window.freed
}

func (w *window) enabled() bool { return w.size > 0 }

func (w *window) progress() uint64 { return w.answers + w.heartbeat }

func (w *window) update(n *SessionUpdate) {
	w.size = n.Window
	w.ranges = n.Ranges
	w.heartbeat = max(w.heartbeat, n.Heartbeat)
	// Sent also counts deliveries that will never be answered, so the windows bound it. The bound
	// is twice their sum, because the heartbeat lags.
	w.caughtUp = min(n.Sent, w.heartbeat+uint64(2*w.size*w.ranges))
}

// graceMS returns the time that is added to each ack deadline.
func (w *window) graceMS() int64 {
	if w.ranges > 1 {
		return membertime.Relay.Milliseconds()
	}
	return 0
}

// answered notes that the client has acked or nacked a delivery.
func (w *window) answered(del *delivery) {
	w.answers++
	if del.item.missedBy == w {
		return // The answer may belong to the earlier delivery that this client missed.
	}
	w.reached = del.number + 1
	w.probe = notProbed
	w.probePauseMS = 0
}

// freePlaces takes deliveries out of the window while their answers are being committed. Otherwise
// the window would also limit the acks in one log entry. They stay in flight, so if a commit fails,
// their deadlines expire as usual.
func (d *Dispatcher) freePlaces(s *session, answered []wire.Claim) {
	for _, c := range answered {
		l := d.partitionFor(base.PartitionID{Topic: s.topic, Partition: c.Partition}, s.group)
		if l == nil {
			continue
		}
		it := l.items[c.Position]
		if it == nil || it.flight == nil || it.flight.session != s {
			continue
		}
		isLatest := c.Attempt == it.deliveries && c.Generation == it.generation()
		if isLatest && !it.flight.mark.freed {
			it.flight.mark.freed = true
			s.window.freed++
		}
	}
}

// leave notes that a delivery is no longer in flight to the window's session.
func (w *window) leave(del *delivery) {
	if del.mark.freed {
		del.mark.freed = false
		w.freed--
	}
}

// queues reports whether the client is still working through the deliveries before del.
func (w *window) queues(del *delivery) bool {
	advancing := w.progress() > del.mark.progress
	before := w.reached <= del.number && (w.ranges <= 1 || w.heartbeat < del.mark.caughtUp)
	return w.enabled() && advancing && before
}

// missed notes that a delivery has missed its ack deadline, and pauses a client that hangs.
func (w *window) missed(now clock.Mono, del *delivery) {
	if !w.enabled() {
		return
	}
	del.item.missedBy = w
	beganToHang := w.probe == notProbed && w.progress() == del.mark.progress
	if !beganToHang && w.probe != probeDue {
		return
	}
	l := del.item.owner
	deadlineMS := l.group.Policy.AckDeadlineMS
	w.probe = probePaused
	w.probePauseMS = min(max(2*w.probePauseMS, deadlineMS), maxProbePause*deadlineMS)
	w.nextProbe = l.parent.opts.deadline(now, w.probePauseMS)
}

func (w *window) tick(now clock.Mono) {
	if w.probe == probePaused && now >= w.nextProbe {
		w.probe = probeDue
	}
}

// probes reports whether s hangs, and another member can process the partition's events. A hung
// client still accepts deliveries, and would use up their attempts. While it is probed, its
// deliveries therefore do not count.
func (l *partitionDispatcher) probes(s *session) bool {
	return s.window.probe != notProbed && slices.ContainsFunc(l.sessions, (*session).responsive)
}

// creditOf returns the number of events that the partition may deliver to s. A session that is
// probed gets one event at a time, if a probe is due or the other members are busy.
func (l *partitionDispatcher) creditOf(s *session) int {
	switch {
	case !l.probes(s):
		return s.credit()
	case s.unsettled > 0:
		return 0
	case s.window.probe == probePaused && slices.ContainsFunc(l.sessions, (*session).idle):
		return 0
	}
	return min(s.credit(), 1)
}

// Answers returns the number of acks and nacks of a session with a window, and 0 for other
// sessions.
func (d *Dispatcher) Answers(id SessionID) uint64 {
	if s := d.session(id); s != nil && s.window.enabled() {
		return s.window.answers
	}
	return 0
}
