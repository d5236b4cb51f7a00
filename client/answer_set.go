package client

import (
	"slices"
	"time"
)

const (
	// maxAckPositions is the maximum number of positions in one ack.
	maxAckPositions = 5000
	// maxUnconfirmedNacks is the number of nacks from which the subscription asks for no further
	// events. Handlers can fail much faster than the cluster commits.
	maxUnconfirmedNacks = 2000
)

// answerState only ever increases.
type answerState uint8

const (
	answerFresh answerState = iota // only the stream sends it
	answerLate                     // its range may be unreachable from this node, so it also goes through the others
	answerEnded                    // it is confirmed or replaced, and every queue skips it
)

// answer is the ack or nack of one delivery. Its content never changes, so any outcome for it is
// valid, whichever connection reports that.
type answer struct {
	eventID
	receipt
	nack  *NackOptions // nil for an ack
	dueBy time.Time    // shortly before the event's ack deadline; zero if that is unknown

	state     answerState
	waited    time.Duration // approximately
	confirmed chan struct{} // see answerSet.confirmation; nil until a caller waits
}

func (a *answer) ended() bool { return a.state == answerEnded }

// answerSet keeps the latest answer of each event until the cluster has confirmed it. Each one is
// either in a queue or in flight on the stream. The mutex of the Subscription protects the set.
type answerSet struct {
	unconfirmed map[eventID]*answer
	// freshNacks counts against maxUnconfirmedNacks. Late nacks do not, because an unavailable
	// range must not stop the others.
	freshNacks int

	queuedAcks  map[ackKey][]*answer
	queuedNacks map[ackKey][]*answer
	inFlight    map[uint64][]*answer  // by ack ID
	busy        map[ackKey]bool       // a batch of these acks is in flight
	sentNacks   map[uint32]int        // the number in flight, by partition
	windows     map[uint32]sendWindow // by partition
}

func newAnswerSet() answerSet {
	return answerSet{
		unconfirmed: map[eventID]*answer{},
		queuedAcks:  map[ackKey][]*answer{},
		queuedNacks: map[ackKey][]*answer{},
		inFlight:    map[uint64][]*answer{},
		busy:        map[ackKey]bool{},
		sentNacks:   map[uint32]int{},
		windows:     map[uint32]sendWindow{},
	}
}

func (s *answerSet) empty() bool { return len(s.unconfirmed) == 0 }

// add queues an answer, in place of any earlier one for its event.
func (s *answerSet) add(a *answer) {
	switch earlier := s.unconfirmed[a.eventID]; {
	case earlier == nil:
	case earlier.nack != nil && earlier.attempt < a.attempt: // A redelivery fulfils a nack, but not an ack.
		s.confirm(earlier)
	default:
		a.confirmed = earlier.confirmed
		s.advance(earlier, answerEnded)
	}
	s.unconfirmed[a.eventID] = a
	if a.nack == nil {
		s.queuedAcks[a.ackKey] = append(s.queuedAcks[a.ackKey], a)
		return
	}
	s.freshNacks++
	s.queuedNacks[a.ackKey] = append(s.queuedNacks[a.ackKey], a)
}

func (s *answerSet) advance(a *answer, to answerState) {
	if a.state == answerFresh && a.nack != nil {
		s.freshNacks--
	}
	a.state = to
}

// confirm ends an answer that has an outcome.
func (s *answerSet) confirm(a *answer) {
	if a.ended() {
		return
	}
	s.advance(a, answerEnded)
	delete(s.unconfirmed, a.eventID)
	if a.confirmed != nil {
		close(a.confirmed)
	}
}

// confirmation returns a channel that is closed when an event's answer is confirmed, or nil if the
// event has no unconfirmed answer.
func (s *answerSet) confirmation(id eventID) <-chan struct{} {
	a := s.unconfirmed[id]
	if a == nil {
		return nil
	}
	if a.confirmed == nil {
		a.confirmed = make(chan struct{})
	}
	return a.confirmed
}

// dequeue removes up to `limit` unconfirmed answers from the front of a queue.
func dequeue(queues map[ackKey][]*answer, key ackKey, limit int) []*answer {
	queue := slices.DeleteFunc(queues[key], (*answer).ended)
	if len(queue) <= limit {
		delete(queues, key)
		return queue
	}
	queues[key] = queue[limit:]
	return queue[:limit]
}

// takeAcks dequeues the acks to send now. Each partition has at most one batch in flight, so the
// batches grow when commits are slow.
func (s *answerSet) takeAcks() (batches [][]*answer) {
	for key := range s.queuedAcks {
		if s.busy[key] {
			continue
		}
		batch := dequeue(s.queuedAcks, key, min(s.windows[key.partition].size(), maxAckPositions))
		if len(batch) > 0 {
			s.busy[key] = true
			batches = append(batches, batch)
		}
	}
	return batches
}

// takeNacks dequeues the nacks to send now, in batches with the same partition and options.
func (s *answerSet) takeNacks() (batches [][]*answer) {
	for key := range s.queuedNacks {
		room := s.windows[key.partition].size() - s.sentNacks[key.partition]
		if room <= 0 {
			continue
		}
		nacks := dequeue(s.queuedNacks, key, room)
		s.sentNacks[key.partition] += len(nacks)
		open := map[NackOptions]int{} // index in batches
		for _, a := range nacks {
			i, found := open[*a.nack]
			if !found || len(batches[i]) == maxAckPositions {
				i = len(batches)
				open[*a.nack] = i
				batches = append(batches, nil)
			}
			batches[i] = append(batches[i], a)
		}
	}
	return batches
}

// endFlight queues the unconfirmed answers of a batch again, and reports whether there were any.
// They go to the back, so that an event that a transaction has locked cannot block the others.
func (s *answerSet) endFlight(ackID uint64, failed bool) (requeued bool) {
	batch := s.inFlight[ackID]
	delete(s.inFlight, ackID)
	key := batch[0].ackKey
	s.windows[key.partition] = s.windows[key.partition].after(len(batch), failed)
	queues := s.queuedAcks
	if batch[0].nack == nil {
		delete(s.busy, key)
	} else {
		queues = s.queuedNacks
		s.sentNacks[key.partition] -= len(batch)
	}
	left := slices.DeleteFunc(batch, (*answer).ended)
	if len(left) > 0 {
		queues[key] = append(queues[key], left...)
	}
	return len(left) > 0
}

// restart queues the answers that were in flight on a stream that has ended.
func (s *answerSet) restart() {
	for ackID := range s.inFlight {
		s.endFlight(ackID, true)
	}
}
