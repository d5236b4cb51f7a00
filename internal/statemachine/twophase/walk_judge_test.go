package twophase_test

import (
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// What must hold at the end of a walk.

// nothingLeft looks for records of a family in ranges that were not deleted.
func (w *world) nothingLeft(family keys.Family) {
	it, err := w.view.NewIter(keys.FamilySpan(family, base.Span{}))
	if err != nil {
		w.fail("%v", err)
		return
	}
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		_, logical, _, err := keys.Decode(it.Key())
		if r := w.owner(logical); !r.gone || err != nil {
			w.fail("range %d has %x, %v", r.state.Descriptor.Range, it.Key(), err)
		}
	}
}

// judge compares what clients were told with the versions of the keys.
func (w *world) judge() {
	if w.bad != "" {
		return
	}
	history, unexplained := map[string][]version{}, 0
	for i := range all {
		k := all[i : i+1]
		history[k] = w.versions(k)
		unexplained += len(history[k])
	}
	before := func(k string, at base.Timestamp) string {
		for _, v := range history[k] {
			if v.at < at {
				return v.value
			}
		}
		return ""
	}
	var done []*request
	for _, q := range w.requests {
		if q.decides != nil { // the events tell
			continue
		}
		at := w.took(q)
		for _, k := range q.writes {
			for _, v := range history[k] {
				if k != q.deletes && strings.HasSuffix(v.value, q.name) {
					if at != 0 && v.at != at {
						w.fail("%s took effect at %d and at %d", q.name, at/tick, v.at/tick)
					}
					at = v.at
				}
			}
		}
		if q.over && q.at != at {
			w.fail("%s was told %d, and took effect at %d", q.name, q.at/tick, at/tick)
		}
		if at == 0 {
			continue
		}
		done = append(done, q)
		for _, k := range q.writes {
			if !slices.ContainsFunc(history[k], func(v version) bool {
				return v.at == at && (v.value == "") == (k == q.deletes)
			}) {
				w.fail("%s took effect at %d, and not on %s", q.name, at/tick, k)
			}
			unexplained--
		}
		for k := range strings.SplitSeq(q.erases, "") {
			if left := before(k, at+1); left != "" {
				w.fail("%s deleted a span at %d, and %s was still %q", q.name, at/tick, k, left)
			}
			if slices.ContainsFunc(history[k], func(v version) bool { return v.at == at }) {
				unexplained--
			}
		}
		for k, v := range q.got {
			if was := before(k, at); was != v {
				w.fail("%s read %s as %q at %d, and it was %q when it committed at %d",
					q.name, k, v, q.snapshot/tick, was, at/tick)
			}
			if slices.ContainsFunc(history[k], func(v version) bool { return q.snapshot < v.at && v.at < at }) {
				w.fail("%s committed although %s has a version after its snapshot", q.name, k)
			}
		}
		for _, o := range w.requests {
			if o.over && o.at != 0 && o.end < q.start && o.at >= at {
				w.fail("%s began after %s had ended, and committed before", q.name, o.name)
			}
		}
	}
	w.judgeEvents(done, before)
	if unexplained != 0 {
		w.fail("%d versions are of nobody", unexplained)
	}
	for _, r := range w.readings {
		if was := before(r.key, r.at+1); was != r.value {
			w.fail("%s was read as %q at %d, and was %q", r.key, r.value, r.at/tick, was)
		}
		for _, q := range w.requests {
			if r.linearized && q.over && q.at > r.at && q.end < r.start &&
				(slices.Contains(q.writes, r.key) || strings.Contains(q.erases, r.key)) {
				w.fail("a read of %s at %d missed %s", r.key, r.at/tick, q.name)
			}
		}
	}
}

// took returns when a request took effect in the partitions that it names; 0 if it did not.
func (w *world) took(q *request) (at base.Timestamp) {
	for i := range q.items {
		r := w.owner(keys.Partition(q.items[i].Partition))
		t, err := timeline.Prepare(timeline.NewEnv(w.view, r.state.Clock, &r.state.Policy, timeline.WaitingLevel, false),
			q.items[i:i+1])
		if err != nil {
			w.fail("%v", err)
			return 0
		}
		here, err := t.AlreadyApplied(q.by.Request)
		if err != nil && fault.KindOf(err) != fault.ItemRefused {
			w.fail("%v", err)
		}
		if i > 0 && here != at {
			w.fail("%s took effect at %d in one partition, and at %d in another", q.name, at/tick, here/tick)
		}
		at = here
	}
	return at
}

// judgeEvents compares the events that there are with what the requests did that took effect.
func (w *world) judgeEvents(done []*request, before func(string, base.Timestamp) string) {
	published, cancelled, settled := map[string]bool{}, map[name]bool{}, map[place]bool{}
	for _, e := range w.seen.plain {
		published[e] = true
	}
	for of := range w.seen.cancelled {
		cancelled[of] = true
	}
	for at := range w.seen.acked {
		settled[at] = true
	}
	for _, q := range done {
		for _, it := range q.items {
			switch {
			case it.Ack != nil:
				settled[w.acked(it.Partition, it.Ack)] = true
			case it.Cancel != nil:
				cancelled[w.nameOf(it.Partition, it.Cancel)] = true
			case it.Publish != nil:
				published[nameOfNew(it.Partition, it.Publish)] = true
			}
		}
	}
	there, found := map[name]bool{}, map[string]timeline.Event{}
	for i := range 2 {
		p := partitionOf(i)
		g, _, err := timeline.ReadGroup(w.view, p, group)
		if err != nil {
			w.fail("%v", err)
		}
		for _, e := range w.events(p) {
			if !e.Flags.Withdrawn() && w.standing(p, e.Position) == timeline.Acked &&
				!settled[w.acked(p, &timeline.Ack{Position: e.Position, Generation: g.Generation})] {
				w.fail("the group will not get event %s any more, and nobody has acked it", e.Payload)
			}
			key := nameOfNew(p, &timeline.NewEvent{MessageID: e.MessageID, Payload: e.Payload})
			if !published[key] {
				w.fail("event %s is there twice, or nobody published it", e.Payload)
			}
			of := w.nameOfEvent(p, &e)
			if delete(published, key); cancelled[of] {
				w.fail("event %s is there, and was cancelled", e.Payload)
			}
			there[of], found[string(e.Payload)] = true, e
			if was := before(string(e.OnlyIf), e.Decided); e.Decided != 0 &&
				(was != "") != (e.Flags&timeline.FlagSkipped != 0) {
				w.fail("event %s was decided at %d with flags %d, and %s was %q",
					e.Payload, e.Decided/tick, e.Flags, e.OnlyIf, was)
			}
		}
	}
	if len(published) != len(cancelled) {
		w.fail("%d events are missing, and %d were cancelled: %v", len(published), len(cancelled), published)
	}
	w.judgeLists(there)
	w.judgeKeys(done, found)
}

// judgeLists looks whether lists have what clients knew before.
func (w *world) judgeLists(there map[name]bool) {
	for _, l := range w.seen.lists {
		for _, q := range w.requests {
			if !q.over || q.at == 0 || q.end >= l.start {
				continue
			}
			for _, it := range q.items {
				if it.Partition.Partition != l.partition {
					continue
				}
				if it.Cancel != nil && l.events[w.nameOf(it.Partition, it.Cancel)] {
					w.fail("a list has an event that %s had cancelled", q.name)
				}
				if it.Publish == nil || it.Publish.MessageID == "" {
					continue
				}
				if of := (name{partition: l.partition, id: it.Publish.MessageID}); there[of] && !l.events[of] {
					w.fail("a list misses event %q that %s had published", of.id, q.name)
				}
			}
		}
	}
}

// judgeKeys looks whether events of an ordering key stand in the order in which their publishers
// heard of them.
func (w *world) judgeKeys(done []*request, found map[string]timeline.Event) {
	type event struct {
		*request
		*timeline.NewEvent
		partition base.PartitionID
		at        base.Position
	}
	var all []event
	moved := map[name]bool{}
	for _, q := range done {
		for _, it := range q.items {
			if it.Move != nil {
				moved[w.nameOf(it.Partition, &it.Move.Event)] = true
			}
		}
	}
	for _, q := range done {
		for _, it := range q.items {
			if it.Publish == nil || len(it.Publish.OrderingKey) == 0 {
				continue
			}
			e, ok := found[string(it.Publish.Payload)]
			if ok &&
				!moved[w.nameOf(it.Partition, &timeline.Ref{MessageID: it.Publish.MessageID, Position: e.Handle})] {
				all = append(all, event{q, it.Publish, it.Partition, e.Position})
			}
		}
	}
	for _, a := range all {
		for _, b := range all {
			if a.over && a.request.at != 0 && a.end < b.start && a.partition == b.partition &&
				string(a.OrderingKey) == string(b.OrderingKey) &&
				a.DueMS <= b.DueMS && a.at.Compare(b.at) > 0 {
				w.fail("event %s of key %s stands behind %s, and was there before", a.Payload, a.OrderingKey, b.Payload)
			}
		}
	}
}
