package simtest

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// These requests of scripts are about groups: settle, policy, delete, join, reset and letter.

var errNotPublished = errors.New("the event was not published")

// settles are the ways to settle a delivery, besides ack.
var settles = map[string]timeline.FailureKind{
	"nack": timeline.FailureNack, "overdue": timeline.FailureOverdue, "lost": timeline.FailureLost,
	"aside": timeline.FailureAside,
}

var outcomes = map[timeline.Outcome]string{
	timeline.Done: "done", timeline.Already: "already", timeline.NotFound: "not found", timeline.Full: "full",
	timeline.Expired: "expired", timeline.Retrying: "retrying", timeline.Dead: "dead",
}

// The command is: settle ack e1 group=1 [attempt=1] [generation=0] [delay=2s] [part=0]. It does
// what a member does, or, with overdue, lost and aside, the orderer.
func (r *scriptRequest) settle(a args, at *attempt) error {
	w, how, id, g := r.w, a.at(0), a.at(1), base.GroupID(a.number("group"))
	i := slices.IndexFunc(w.load.events.known, func(e knownEvent) bool { return e.id == id })
	if i < 0 {
		return fmt.Errorf("%s: %w", id, errNotPublished)
	}
	e := w.load.events.known[i]
	pos, moved := w.load.events.moved[id]
	if !moved {
		pos = e.handle
	}
	r.range_ = rangeOf(e.partition)
	b, number := timeline.SettleBatch{
		Partition: partition(e.partition), Group: g,
		Generation: timeline.InRound(uint64(a.number("generation")), timeline.AnyRound),
	}, uint32(max(1, a.number("attempt")))
	kind, fails := settles[how]
	switch {
	case fails:
		b.Failures = []timeline.Failure{
			{Position: pos, Kind: kind, Attempt: number, DelayMS: a.duration("delay", 0).Milliseconds()},
		}
	case how == "ack":
		b.Acks, b.Attempts = []base.Position{pos}, []uint32{number}
	default:
		return fmt.Errorf("settle how?")
	}
	body := &timeline.Settle{Batches: []timeline.SettleBatch{b}}
	h := command.SettleHeader(body)
	h.SpanEpoch = 1
	r.propose(h, body, at, func(res *command.Result, err error) {
		if err != nil {
			return
		}
		o := res.Outcomes[0]
		if !fails && (o == timeline.Done || o == timeline.Already || o == timeline.Dead) {
			w.load.events.settled(id, g)
			w.rec.Acked(lincheck.Ack{EventID: eventID(id), Group: groupName(g), At: w.rec.Now()})
		}
		at.say(outcomes[o])
	})
	return nil
}

// The command is: policy group=1 version=1 [backoff=1s] [deliveries=20]. It brings a group a
// policy, or makes the group.
func (r *scriptRequest) policy(a args, at *attempt) {
	r.range_ = rangeOf(0)
	p := groupPolicy(base.GroupID(a.number("group")))
	p.Version = uint64(a.number("version"))
	p.BackoffMS = a.duration("backoff", time.Duration(p.BackoffMS)*time.Millisecond).Milliseconds()
	p.BackoffMaxMS = max(p.BackoffMS, p.BackoffMaxMS)
	if n := uint32(a.number("deliveries")); n > 0 {
		p.MaxDeliveries = n
	}
	r.propose(command.Header{Kind: command.KindCreateGroup, SpanEpoch: 1}, &timeline.CreateGroup{
		Group: base.GroupID(a.number("group")), Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: p,
		Partitions: r.w.partitionsOf(r.range_),
	}, at, func(*command.Result, error) {})
}

// The command is: retention 1s. Events may go that long after they fell due.
func (r *scriptRequest) retention(a args, at *attempt) {
	r.range_ = rangeOf(0)
	age, _ := time.ParseDuration(a.at(0))
	body := &command.SetPolicy{
		Span:   r.w.owner(keys.Partition(partition(0))).Span,
		Policy: base.TopicPolicy{Version: 1, RetentionMS: age.Milliseconds()},
	}
	r.propose(command.Header{Kind: command.KindSetPolicy, SpanEpoch: 1}, body, at, func(*command.Result, error) {})
}

// The command is: delete group=9.
func (r *scriptRequest) delete(a args, at *attempt) {
	r.range_ = rangeOf(0)
	r.propose(command.Header{Kind: command.KindChangeGroup, SpanEpoch: 1}, &timeline.ChangeGroup{
		Group: base.GroupID(a.number("group")), Delete: true, Partitions: r.w.partitionsOf(r.range_),
	}, at, func(*command.Result, error) {})
}

// The command is: join group=9. It opens a hand-out session without credits.
func (r *scriptRequest) join(a args, at *attempt) {
	r.range_ = rangeOf(0)
	m := wire.SessionOpen{
		Session: 1<<60 + uint64(r.w.mono()), Topic: topic, Partitions: []base.Partition{0},
		Group: base.GroupID(a.number("group")),
	}
	r.send(wire.MethodSessionOpen, m.Append(nil), func(_ []byte, err error) { at.say(inKind(err)) })
}

// The command is: reset earliest group=9, or latest.
func (r *scriptRequest) reset(a args, at *attempt) {
	r.range_ = rangeOf(0)
	to := timeline.Start{Rule: timeline.StartEarliest}
	if a.at(0) == "latest" {
		to.Rule = timeline.StartLatest
	}
	r.propose(command.Header{Kind: command.KindChangeGroup, SpanEpoch: 1, Timed: true}, &timeline.ChangeGroup{
		Group: base.GroupID(a.number("group")), To: to, Partitions: r.w.partitionsOf(r.range_),
	}, at, func(*command.Result, error) {})
}

// The command is: letter redrive e1 group=9 [number=0], or purge, of the event's partition; or
// replay, of the event itself.
func (r *scriptRequest) letter(a args, at *attempt) error {
	i := slices.IndexFunc(r.w.load.events.known, func(e knownEvent) bool { return e.id == a.at(1) })
	if i < 0 {
		return fmt.Errorf("%s: %w", a.at(1), errNotPublished)
	}
	e := r.w.load.events.known[i]
	r.range_ = rangeOf(e.partition)
	l := &timeline.DeadLetterOp{
		Partition: partition(e.partition), Group: base.GroupID(a.number("group")), Redrive: a.at(0) == "redrive",
	}
	if a.at(0) == "replay" {
		l.Replay = []base.Position{e.handle}
	} else {
		l.Numbers = []uint64{uint64(a.number("number"))}
	}
	r.propose(command.Header{Kind: command.KindDeadLetters, SpanEpoch: 1}, l, at, func(res *command.Result, err error) {
		if err == nil {
			at.say(outcomes[res.Outcomes[0]])
		}
	})
	return nil
}
