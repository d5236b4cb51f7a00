package simtest

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// storedRun is an event that a schedule has published.
type storedRun struct {
	runMS    int64 // the scheduled time, from the event's header
	position base.Position
	revision base.Timestamp
	payload  string
}

// replicaOf returns a node that has a replica of a partition, and the range clock of that replica.
func (w *World) replicaOf(p base.PartitionID) (n *node, clockMS int64) {
	d := w.owner(keys.Partition(p))
	n = w.node(d.Replicas[0].Node)
	return n, n.store.Replica(d.Range).Clock.Millis()
}

// storedRuns returns the topic's events, both pending and due, by schedule and in the order of
// their scheduled times. It reports events that are malformed, early or duplicated.
func (w *World) storedRuns() map[string][]storedRun {
	runs := make(map[string][]storedRun)
	for p := range base.Partition(partitions) {
		n, _ := w.replicaOf(partition(p))
		_, err := timeline.ScanDue(n.state, partition(p), base.Position{}, timeline.MaxDueMS, 0, 0,
			func(e timeline.Event) bool {
				name := string(e.OrderingKey)
				var err error
				if runs[name], err = insertRun(runs[name], &e); err != nil {
					w.violated("E12: schedule %s: %v", name, err)
				}
				return err == nil
			})
		if err != nil {
			w.violated("node %d cannot read the events of partition %d: %v", n.id, p, err)
		}
	}
	return runs
}

// insertRun adds an event to the sorted runs of its schedule.
func insertRun(runs []storedRun, e *timeline.Event) ([]storedRun, error) {
	headers := make(map[string]string)
	for _, h := range e.Headers {
		headers[h.Name] = string(h.Value)
	}
	runMS, err := strconv.ParseInt(headers[timeline.HeaderRun], 10, 64)
	if err != nil || headers[timeline.HeaderSchedule] != string(e.OrderingKey) {
		return runs, fmt.Errorf("the event at %v has the headers %v", e.Position, headers)
	}
	i, found := slices.BinarySearchFunc(runs, runMS,
		func(r storedRun, ms int64) int { return cmp.Compare(r.runMS, ms) })
	switch {
	case found:
		return runs, fmt.Errorf("run %d is duplicated, at %v and %v", runMS, runs[i].position, e.Position)
	case e.Position.DueMS < runMS:
		return runs, fmt.Errorf("run %d is due early, at %v", runMS, e.Position)
	}
	return slices.Insert(runs, i, storedRun{runMS, e.Position, e.Revision, string(e.Payload)}), nil
}

// storedSchedule returns the record of a schedule, or nil if there is none.
func (w *World) storedSchedule(s *scheduleModel) *timeline.FoundSchedule {
	n, clockMS := w.replicaOf(s.partition)
	p := s.partition.Partition
	found, err := timeline.ReadSchedules(n.state, topic, p, p+1, clockMS, &timeline.ScheduleQuery{Name: s.name})
	if err != nil {
		w.violated("node %d cannot read schedule %s: %v", n.id, s.name, err)
	}
	if len(found) == 0 {
		return nil
	}
	return &found[0]
}

// check compares the stored schedules and events with the model, and returns the number of runs.
// Every active schedule must have published its first run after endMS.
func (l *scheduleLoad) check(endMS int64) (total int) {
	w := l.w
	runs := w.storedRuns()
	for _, s := range l.schedules {
		if len(w.broken) > 0 {
			break
		}
		total += len(runs[s.name])
		if err := cmp.Or(s.checkRecord(w.storedSchedule(s)), s.checkRuns(runs[s.name], endMS)); err != nil {
			w.violated("E12: schedule %s: %v\nversions: %+v\nruns: %+v", s.name, err, s.versions, runs[s.name])
		}
	}
	return total
}

// checkRecord compares the stored record with the last acknowledged change.
func (s *scheduleModel) checkRecord(got *timeline.FoundSchedule) error {
	switch want := s.state(); {
	case got == nil && !want.exists:
	case got == nil || !want.exists || got.Paused != want.paused || got.Rule != want.rule.rule() ||
		string(got.Payload) != want.payload:
		return fmt.Errorf("the record is %+v, want %+v", got, want)
	case got.Skipped > 0:
		return fmt.Errorf("%d runs were skipped, although no outage lasted a minute", got.Skipped)
	}
	return nil
}

// checkRuns checks that the versions of a schedule explain all its runs, and that no run is
// missing. It divides the history into series. A series is a sequence of active versions that have
// the same rule, so its runs must be consecutive although the payload changes.
func (s *scheduleModel) checkRuns(runs []storedRun, endMS int64) error {
	for from, to := 0, 0; from < len(s.versions); from = to {
		first := &s.versions[from]
		if to = from + 1; !first.active() {
			continue
		}
		for to < len(s.versions) && s.versions[to].active() && s.versions[to].rule == first.rule {
			to++
		}
		// Runs between first.begun and first.clockMS are optional, because the exact time of the
		// change is unknown.
		wantMS := first.rule.next(first.clockMS)
		for ; len(runs) > 0 && s.explains(from, to, &runs[0]); runs = runs[1:] {
			if runs[0].runMS > wantMS {
				return fmt.Errorf("run %d is missing", wantMS)
			}
			wantMS = first.rule.next(runs[0].runMS)
		}
		// A change that ends a series drops the runs that the leader has not planned yet, so only
		// the last series must be complete.
		if to == len(s.versions) && len(runs) == 0 && wantMS <= first.rule.next(endMS) {
			return fmt.Errorf("the runs from %d on are missing", wantMS)
		}
	}
	if len(runs) > 0 {
		return fmt.Errorf("run %+v does not belong to a version that was current and active", runs[0])
	}
	return nil
}

// explains reports whether a run belongs to one version of the series [from, to). That version must
// have been current when the run was published, and the run must have been due before the next
// change was acknowledged.
func (s *scheduleModel) explains(from, to int, r *storedRun) bool {
	if first := &s.versions[from]; r.runMS%first.rule.periodMS != 0 || r.runMS <= first.begun.Millis() {
		return false
	}
	for i := from; i < to; i++ {
		v, next := &s.versions[i], scheduleVersion{ended: base.MaxTimestamp, clockMS: math.MaxInt64}
		if i+1 < len(s.versions) {
			next = s.versions[i+1]
		}
		if r.payload == v.payload && v.begun < r.revision && r.revision < next.ended &&
			r.position.DueMS <= next.clockMS {
			return true
		}
	}
	return false
}
