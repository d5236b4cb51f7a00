package simtest

import (
	"flag"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	workflowSeeds = flag.Int("workflows", 6, "how many seeds run jobs with steps, sleeps and signals")
	stepping      = flag.Bool("stepping", false, "the seed given by -seed does so too")
)

// Each name has one value, and a transactional step happens once. A lost wake-up leaves its event
// without an ack, which every run checks.
func TestWorkflowsUnderFaults(t *testing.T) {
	tier.Long(t)
	var sum Counts
	for i := range uint64(*workflowSeeds) {
		cfg := Config{Seed: *first + i, Protocol: chosen(), Workflows: true}
		res := simulate(t, cfg)
		sum.add(&res.Counts)
		report(t, cfg, res)
	}
	t.Logf("%+v", sum)
	if sum.Workflows == 0 || sum.Suspensions == 0 || sum.Cleanups == 0 {
		t.Error("no workflow was suspended and finished, or none has cleaned up")
	}
	if sum.WorkflowRestarts == 0 || sum.Rewinds == 0 {
		t.Error("no workflow has restarted, or none was rewound")
	}
	if sum.SignalRestarts == 0 {
		t.Error("no unread signal has restarted its workflow")
	}
}

const chargePrefix = "way/charge of "

// workflow is what the attempts of one job have seen.
type workflow struct {
	seen     map[string]string // the value or the decision of each name
	finished bool

	awaitsCancel bool    // for a chat
	loop         *loop   // nil unless the job is a loop
	digest       *digest // nil unless the job is a digest
}

// workflowAttempt runs the handler of one delivery from its top, as a client library does.
type workflowAttempt struct {
	*member
	*workflow
	delivery *wire.Delivery
	rest     []func()
}

func (m *member) isWorkflow(id string) bool {
	return m.w.cfg.Workflows && m.group == groups[0] && crc32.ChecksumIEEE([]byte(id))%4 == 0
}

// newAttempt also reports whether the attempt is the job's first.
func (m *member) newAttempt(d *wire.Delivery) (a *workflowAttempt, first bool) {
	job, known := m.w.load.workflows[d.Event.MessageID]
	if !known {
		job = &workflow{seen: map[string]string{}}
		m.w.load.workflows[d.Event.MessageID] = job
	}
	return &workflowAttempt{member: m, workflow: job, delivery: d}, !known
}

func (m *member) runWorkflow(d *wire.Delivery) {
	w, id := m.w, d.Event.MessageID
	a, first := m.newAttempt(d)
	if first {
		for _, name := range []string{"approved", "approved", "raced"} {
			w.after(w.between(0, 200*time.Millisecond), func() { a.signal(name) })
		}
	}
	a.rest = []func(){
		func() { a.send(a.newWrite(timeline.ActionStep, "first", 0), a.proceed) },
		a.charge,
		func() { a.wait(timeline.ActionWait, "approved", timeline.Forever) },
		func() { a.wait(timeline.ActionWait, "raced", 30) },
		a.compare,
		func() { a.wait(timeline.ActionSleep, "nap", 20) },
		func() {
			w.count.Workflows++
			a.finished = true
			m.ack(id, d, false)
		},
	}
	a.proceed(timeline.Done)
}

// proceed continues after the outcome of a write.
func (a *workflowAttempt) proceed(o timeline.Outcome) {
	switch o {
	case timeline.Done, timeline.Duplicate, timeline.Elapsed, timeline.Signalled:
		next := a.rest[0]
		a.rest = a.rest[1:]
		next()
	case timeline.Already: // The job is cancelled, or another attempt has finished it.
		a.ack(a.delivery.Event.MessageID, a.delivery, false)
	case timeline.Retrying, timeline.Expired:
	default:
		a.w.violated("a step of %s has the outcome %d", a.delivery.Event.MessageID, o)
	}
}

func (a *workflowAttempt) newWrite(action timeline.RecordAction, name string, ms int64) timeline.RecordWrite {
	d := a.delivery
	return timeline.RecordWrite{
		Partition: d.Partition, Action: action, Event: timeline.Ref{Position: d.Event.Position},
		Group: a.group, Generation: d.Generation, Attempt: d.Attempt,
		Name: name, Value: fmt.Append(nil, a.w.rng.Uint64()), DurationMS: ms,
	}
}

// send repeats a write until it has an outcome.
func (a *workflowAttempt) send(write timeline.RecordWrite, done func(timeline.Outcome)) {
	w := a.w
	w.propose(a.leader, keys.Partition(write.Partition), command.Header{Kind: command.KindRecords, Timed: true},
		&timeline.WriteRecords{Writes: []timeline.RecordWrite{write}}, 2*time.Second,
		func(res *command.Result, err error) {
			if err != nil || res.Outcomes[0] == timeline.Locked {
				w.after(w.backoff(), func() { a.send(write, done) })
				return
			}
			w.tracef("%s: action %d on %q has the outcome %d",
				a.delivery.Event.MessageID, write.Action, write.Name, res.Outcomes[0])
			done(res.Outcomes[0])
		})
}

// transact is like send, in a new transaction for each try.
func (a *workflowAttempt) transact(key string, write timeline.RecordWrite, done func(timeline.Outcome)) {
	w := a.w
	again := func() { w.after(w.backoff(), func() { a.transact(key, write, done) }) }
	t := &wanted{client: 1000 + a.id, items: []timeline.Item{{Partition: write.Partition, Record: &write}}}
	t.Writes = []mvcc.Write{{Key: logical(key), Value: fmt.Append(nil, w.rng.Uint64())}}
	t.done = func(_ base.Timestamp, err error) {
		switch {
		case err == nil:
			done(timeline.Done)
		case fault.KindOf(err) == fault.ItemRefused:
			done(timeline.Outcome(fault.As(err).Item.Result))
		default:
			again()
		}
	}
	w.commitNow(t, again)
}

func (a *workflowAttempt) charge() {
	a.transact(chargePrefix+a.delivery.Event.MessageID, a.newWrite(timeline.ActionStep, "charge", 0), a.proceed)
}

func (a *workflowAttempt) signal(name string) {
	write := a.newWrite(timeline.ActionSignal, name, 0)
	write.Group = 0
	done := func(timeline.Outcome) {}
	if a.w.chance(0.5) {
		a.send(write, done)
	} else {
		a.transact("way/signal for "+a.delivery.Event.MessageID, write, done)
	}
}

func (a *workflowAttempt) wait(action timeline.RecordAction, name string, ms int64) {
	a.send(a.newWrite(action, name, ms), func(o timeline.Outcome) {
		if o == timeline.Elapsed || o == timeline.Signalled {
			a.observe("the wait "+name, fmt.Sprint(o))
		}
		if o != timeline.Waiting {
			a.proceed(o)
			return
		}
		suspend := a.newWrite(timeline.ActionSuspend, "", timeline.Forever)
		suspend.Awaited = []string{name}
		a.send(suspend, func(timeline.Outcome) { a.w.count.Suspensions++ })
	})
}

func (a *workflowAttempt) observe(name, value string) {
	if first, ok := a.seen[name]; ok && first != value {
		a.w.violated("%s of %s has changed from %s to %s", name, a.delivery.Event.MessageID, first, value)
	}
	a.seen[name] = value
}

// compare reads the job's record, and compares its values with those that other attempts have read.
func (a *workflowAttempt) compare() {
	a.load(func(job *timeline.JobView) {
		if job != nil {
			for _, e := range slices.Concat(job.Steps, job.Signals) {
				if e.State == timeline.EntryValue {
					a.observe("the value "+e.Name, string(e.Value))
				}
			}
		}
		a.proceed(timeline.Done)
	})
}

// load passes the job's record to the callback, or nil if the read fails.
func (a *workflowAttempt) load(done func(*timeline.JobView)) {
	w, p := a.w, a.delivery.Partition
	job := timeline.JobRef{Partition: p.Partition, Ref: timeline.Ref{Position: a.delivery.Event.Position}}
	read := wire.EventRead{
		Topic: p.Topic, From: p.Partition, To: p.Partition + 1,
		Records: &timeline.RecordQuery{Group: a.group, Jobs: []timeline.JobRef{job}, Entries: true},
	}
	r := w.route(keys.Partition(p)).Range
	w.ask(w.anyNode(), a.leader.pick(w, r), wire.MethodEventRead, r, read.Append(nil), func(b []byte, err error) {
		var reply wire.EventReadReply
		if err == nil {
			err = reply.Decode(b)
		}
		if err != nil {
			a.leader.learn(r, err)
			done(nil)
			return
		}
		done(&reply.Records.Jobs[0])
	})
}

// checkWorkflows checks that each finished job has committed its transaction, and none twice.
func (w *World) checkWorkflows() {
	if !w.cfg.Workflows || len(w.broken) > 0 {
		return
	}
	kvs, err := w.allKeys(0, 0)
	if err != nil {
		w.violated("the keys cannot be read: %v", err)
	}
	commits := map[string]int{}
	for i, v := range versions(kvs) {
		commits[strings.TrimPrefix(v.Key, chargePrefix)] = int(kvs[i].Version)
	}
	for id, job := range w.load.workflows {
		w.checkDigest(id, job.digest)
		if commits[id] > 1 || (job.finished && commits[id] == 0) {
			w.violated("the transactional step of %s has committed %d times", id, commits[id])
		}
	}
}
