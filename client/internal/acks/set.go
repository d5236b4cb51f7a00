package acks

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/client/internal/updates"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// MaxUnconfirmedNacks is the number of nacks from which the subscription asks for no further
// events. Handlers can fail much faster than the cluster commits.
const MaxUnconfirmedNacks = 2000

// answerState only ever increases.
type answerState uint8

const (
	answerFresh answerState = iota // only the stream sends it
	answerLate                     // its range may be unreachable from this node, so it also goes through the others
	answerEnded                    // it is confirmed or replaced, and every queue skips it
)

// Answer is the ack or nack of one delivery. Its content never changes, so any outcome for it is
// valid, whichever connection reports that.
type Answer struct {
	wire.EventID
	wire.Receipt
	Nack  *Nack     // nil for an ack
	DueBy time.Time // shortly before the event's ack deadline; zero if that is unknown

	state     answerState
	waited    time.Duration // approximately
	confirmed chan struct{} // see Sender.Confirmation; nil until a caller waits
}

func (a *Answer) ended() bool { return a.state == answerEnded }

// answerSet keeps the latest answer of each event until the cluster has confirmed it. Each one is
// either in a queue or in flight on the stream.
type answerSet struct {
	unconfirmed map[wire.EventID]*Answer
	// freshNacks counts against MaxUnconfirmedNacks. Late nacks do not, because an unavailable
	// range must not stop the others.
	freshNacks int

	queuedAcks  map[wire.AckKey][]*Answer
	queuedNacks map[wire.AckKey][]*Answer
	inFlight    map[uint64][]*Answer      // by ack ID
	busy        map[wire.AckKey]bool      // a batch of these acks is in flight
	sentNacks   map[uint32]int            // the number in flight, by partition
	windows     map[uint32]updates.Window // by partition
}

func newAnswerSet() answerSet {
	return answerSet{
		unconfirmed: map[wire.EventID]*Answer{},
		queuedAcks:  map[wire.AckKey][]*Answer{},
		queuedNacks: map[wire.AckKey][]*Answer{},
		inFlight:    map[uint64][]*Answer{},
		busy:        map[wire.AckKey]bool{},
		sentNacks:   map[uint32]int{},
		windows:     map[uint32]updates.Window{},
	}
}

// add queues an answer, in place of any earlier one for its event.
func (s *answerSet) add(a *Answer) {
	switch earlier := s.unconfirmed[a.EventID]; {
	case earlier == nil:
	case earlier.Nack != nil && earlier.Attempt < a.Attempt: // A redelivery fulfils a nack, but not an ack.
		s.confirm(earlier)
	default:
		a.confirmed = earlier.confirmed
		s.advance(earlier, answerEnded)
	}
	s.unconfirmed[a.EventID] = a
	if a.Nack == nil {
		s.queuedAcks[a.AckKey] = append(s.queuedAcks[a.AckKey], a)
		return
	}
	s.freshNacks++
	s.queuedNacks[a.AckKey] = append(s.queuedNacks[a.AckKey], a)
}

func (s *answerSet) advance(a *Answer, to answerState) {
	if a.state == answerFresh && a.Nack != nil {
		s.freshNacks--
	}
	a.state = to
}

// confirm ends an answer that has an outcome.
func (s *answerSet) confirm(a *Answer) {
	if a.ended() {
		return
	}
	s.advance(a, answerEnded)
	delete(s.unconfirmed, a.EventID)
	if a.confirmed != nil {
		close(a.confirmed)
	}
}

// dequeue removes up to `limit` unconfirmed answers from the front of a queue.
func dequeue(queues map[wire.AckKey][]*Answer, key wire.AckKey, limit int) []*Answer {
	queue := slices.DeleteFunc(queues[key], (*Answer).ended)
	if len(queue) <= limit {
		delete(queues, key)
		return queue
	}
	queues[key] = queue[limit:]
	return queue[:limit]
}

// takeAcks dequeues the acks to send now. Each partition has at most one batch in flight, so the
// batches grow when commits are slow.
func (s *answerSet) takeAcks() (batches [][]*Answer) {
	for key := range s.queuedAcks {
		if s.busy[key] {
			continue
		}
		batch := dequeue(s.queuedAcks, key, min(s.windows[key.Partition].Size(), wire.MaxAckPositions))
		if len(batch) > 0 {
			s.busy[key] = true
			batches = append(batches, batch)
		}
	}
	return batches
}

// takeNacks dequeues the nacks to send now, in batches with the same partition and options.
func (s *answerSet) takeNacks() (batches [][]*Answer) {
	for key := range s.queuedNacks {
		room := s.windows[key.Partition].Size() - s.sentNacks[key.Partition]
		if room <= 0 {
			continue
		}
		nacks := dequeue(s.queuedNacks, key, room)
		s.sentNacks[key.Partition] += len(nacks)
		open := map[Nack]int{} // index in batches
		for _, a := range nacks {
			i, found := open[*a.Nack]
			if !found || len(batches[i]) == wire.MaxAckPositions {
				i = len(batches)
				open[*a.Nack] = i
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
	key := batch[0].AckKey
	s.windows[key.Partition] = s.windows[key.Partition].After(len(batch), failed)
	queues := s.queuedAcks
	if batch[0].Nack == nil {
		delete(s.busy, key)
	} else {
		queues = s.queuedNacks
		s.sentNacks[key.Partition] -= len(batch)
	}
	left := slices.DeleteFunc(batch, (*Answer).ended)
	if len(left) > 0 {
		queues[key] = append(queues[key], left...)
	}
	return len(left) > 0
}
