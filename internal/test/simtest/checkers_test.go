package simtest

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/dispatch"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These tests cover rare results that the guarantees allow, and show that the checkers accept them
// only under the conditions that make them right.

func TestLockHidesAPublishOnlyAtARetry(t *testing.T) {
	locked := &command.Result{Published: []timeline.Published{{}, {Rejection: fault.New(fault.Locked, "locked")}}}
	var retry command.Header
	retry.IsRetry = true
	if !hidesEarlierPublish(retry, locked) {
		t.Error("the client takes a lock at its retry as proof that nothing was published")
	}
	if hidesEarlierPublish(command.Header{}, locked) {
		t.Error("the client doubts the rejection of its first attempt")
	}
}

func TestAnswerMayExpireOnlyIfAnEarlierAttemptHasSettledTheEvent(t *testing.T) {
	for name, c := range map[string]struct {
		kind           timeline.FailureKind
		again, returns bool
		allowed        bool
	}{
		"a repeated give-up":                     {kind: timeline.FailureGiveUp, again: true, allowed: true},
		"a repeated give-up whose event returns": {kind: timeline.FailureGiveUp, again: true, returns: true},
		"a first give-up":                        {kind: timeline.FailureGiveUp},
		"a repeated nack":                        {kind: timeline.FailureNack, again: true},
	} {
		w := newWorld(Config{Seed: 1, Jobs: plannedChanges})
		k := &jobWorker{w: w, group: orderedGroup, subscriber: w.newSubscriber(orderedGroup, timeline.BoundMember)}
		held := &job{Delivery: &wire.Delivery{}, worker: k, deadline: w.mono().Add(time.Minute)}
		w.load.jobs.received(held)
		m := &member{w: w, group: orderedGroup}
		m.refused(held.Delivery, c.kind, c.again, timeline.Expired)
		if c.returns {
			w.load.jobs.received(&job{Delivery: &wire.Delivery{Generation: 1}, worker: k})
		}
		if allowed := len(w.broken) == 0; allowed != c.allowed {
			t.Errorf("%s: the checker reports %q", name, w.broken)
		}
	}
}

func TestLostJobMayWaitOnlyForItsKeyInASharedGroup(t *testing.T) {
	for name, c := range map[string]struct {
		group   base.GroupID
		nextKey string
		excused bool
	}{
		"the same key":     {group: groups[0], nextKey: "a", excused: true},
		"another key":      {group: groups[0], nextKey: "b"},
		"an ordered group": {group: orderedGroup, nextKey: "a"},
	} {
		w := newWorld(Config{Seed: 1, Jobs: plannedChanges, Keyed: true})
		newJob := func(id, key string) *job {
			event := timeline.Event{MessageID: id, OrderingKey: []byte(key)}
			return &job{Delivery: &wire.Delivery{Event: event}, worker: &jobWorker{w: w, group: c.group}}
		}
		book := &w.load.jobs
		book.orphans = []orphan{{job: newJob("lost", "a")}}
		book.received(newJob("next", c.nextKey))
		if excused := len(book.orphans) == 0; excused != c.excused {
			t.Errorf("%s: the lost job is excused: %v", name, excused)
		}
	}
}

// After a rename, the default bound would apply, which only rare runs exceed.
func TestBoundOfAckDeadlinesNamesTheirField(t *testing.T) {
	if _, found := takeCensus(dispatch.New(dispatch.Options{}))[ackDeadlinesField]; !found {
		t.Errorf("a dispatcher has no field %s", ackDeadlinesField)
	}
}

func TestSplitDoesNotEndTheWaitForLeases(t *testing.T) {
	whole := base.RangeDescriptor{SpanEpoch: 1}
	v := &replica.Visible{}
	v.Serving = true
	v.Descriptor = new(whole)
	if !hasNoLeases(&whole, v) {
		t.Error("a leader without leases does not end the wait")
	}
	v.Descriptor.SpanEpoch++
	if hasNoLeases(&whole, v) {
		t.Error("the left half of a split ends the wait, although the right half may have leases")
	}
}
