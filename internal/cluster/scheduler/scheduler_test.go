package scheduler

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// bench is a worker whose every act is noted, in order.
type bench struct {
	t       *testing.T
	clock   *clock.Manual
	log     *logstore.Store
	w       *Worker
	c       *Committer
	trace   []string
	fatal   []error
	fail    map[memengine.Op]error
	members []*fake
}

func newBench(t *testing.T, o Options) *bench {
	b := &bench{t: t, clock: clock.NewManual(0), fail: make(map[memengine.Op]error)}
	mem := memengine.New(memengine.Options{WAL: true, Fail: func(op memengine.Op) error {
		b.note("%s", op)
		return b.fail[op]
	}})
	var err error
	if b.log, err = logstore.Open(mem); err != nil {
		t.Fatal(err)
	}
	o.Clock, o.Tick, o.Log, o.Transport = b.clock, 100*time.Millisecond, b.log, b
	o.Fatal = func(err error) { b.note("fatal"); b.fatal = append(b.fatal, err) }
	b.c = NewCommitter(b, clock.NewSystem(), func(time.Duration) {}, o.Fatal)
	o.Committer = b.c
	b.w = NewWorker(o)
	return b
}

// item is mail that notes when it is refused.
type item struct {
	b    *bench
	text string
}

func (i item) Reject(cause error) { i.b.note("refused %d %s", fault.As(cause).Range, i.text) }

// post mails an item to a range.
func (b *bench) post(r base.RangeID, text any) bool {
	return b.w.Post(r, item{b, fmt.Sprint(text)})
}

func (b *bench) note(format string, args ...any) {
	b.trace = append(b.trace, fmt.Sprintf(format, args...))
}

// Send implements transport.Transport.
func (b *bench) Send(to base.NodeID, c transport.Class, msgs ...wire.Message) bool {
	var s strings.Builder
	for _, m := range msgs {
		fmt.Fprintf(&s, " %d/%d", m.Replication.Range, m.Replication.Epoch)
	}
	b.note("send to %d:%s", to, s.String())
	return true
}

// wants compares the trace with lines and clears it.
func (b *bench) wants(lines ...string) {
	b.t.Helper()
	if !slices.Equal(b.trace, lines) {
		b.t.Fatalf("got\n\t%s\nwant\n\t%s", strings.Join(b.trace, "\n\t"), strings.Join(lines, "\n\t"))
	}
	b.trace = nil
}

func (b *bench) add(id base.RangeID) *fake {
	f := &fake{b: b, id: id}
	b.members = append(b.members, f)
	b.w.Do(func(w *Worker) { w.Add(f) })
	return f
}

// settle takes turns until there is nothing to do, and forgets what happened.
func (b *bench) settle() {
	for b.w.Iterate() || b.c.Pending() {
		b.c.Commit()
	}
	b.trace = nil
}

// fake is a resident that notes its calls and does what the test says.
type fake struct {
	b       *bench
	id      base.RangeID
	quiet   bool // notes no Collect and Finish
	idle    bool // has nothing to do after a tick
	rests   bool
	turns   int // that it took part in
	wake    clock.Mono
	again   int // how often Finish asks for another turn
	collect func(t *Iteration)
	panics  string // the call that panics
}

func (f *fake) act(format string, args ...any) {
	f.b.note("%d "+format, append([]any{f.id}, args...)...)
	if name, _, _ := strings.Cut(format, " "); name == f.panics {
		panic("the log is broken")
	}
}

func (f *fake) Range() base.RangeID { return f.id }
func (f *fake) Deliver(_ clock.Mono, i Item) bool {
	f.act("deliver %v", i.(item).text)
	return true
}
func (f *fake) Tick(clock.Mono) bool       { f.act("tick"); return !f.idle }
func (f *fake) Quiescent() bool            { return f.rests }
func (f *fake) Wake(clock.Mono) clock.Mono { return f.wake }
func (f *fake) Notify(clock.Mono)          { f.wake = 0; f.act("poke") }
func (f *fake) Stop()                      { f.act("stop") }
func (f *fake) Saved(clock.Mono)           { f.act("saved") }

func (f *fake) Collect(_ clock.Mono, t *Iteration) {
	f.turns++
	if !f.quiet {
		f.act("collect")
	}
	if f.collect != nil {
		f.collect(t)
	}
}

func (f *fake) Finish(clock.Mono) bool {
	if !f.quiet {
		f.act("finish")
	}
	f.again--
	return f.again >= 0
}

// saves makes a resident append one synced entry and send a message on either side.
func (f *fake) saves(index uint64) {
	f.collect = func(t *Iteration) {
		l := f.b.log.Log(f.id)
		t.Batch.Append(l, []base.Entry{{Index: index, Term: 1, Type: base.EntryNoop}})
		t.MustSync()
		t.NotifySaved(f)
		t.SendEarly(&replication.Outgoing{Node: 9, Message: replication.Message{Range: f.id, Epoch: index}})
		t.SendLate(&replication.Outgoing{Node: 8, Message: replication.Message{Range: f.id, Epoch: index}})
	}
}

func TestIterationRunsStepsInOrder(t *testing.T) {
	b := newBench(t, Options{})
	b.add(2).saves(1)
	b.add(1).saves(1)
	b.add(3)
	b.post(2, "a")
	b.post(1, "b")
	b.post(2, "c")
	if b.w.Iterate() {
		t.Error("another turn is wanted for nothing")
	}
	b.wants(
		"2 deliver a", "1 deliver b", "2 deliver c",
		"2 collect", "1 collect", "3 collect",
		"send to 9: 2/1 1/1", // before the save, one batch a node
		"2 finish", "1 finish", "3 finish",
	)
	// Nothing came: nobody is asked, nothing is saved or sent again.
	b.w.Iterate()
	b.wants()
	b.c.Commit()
	b.wants("commit", "sync", "send to 8: 2/1 1/1") // one for all
	for _, f := range b.members {
		f.collect = nil
	}
	b.w.Iterate()
	b.wants("2 saved", "1 saved", "2 collect", "1 collect", "2 finish", "1 finish")
	// Only who got something takes part, and an empty batch is no commit.
	b.post(3, "d")
	b.w.Iterate()
	b.wants("3 deliver d", "3 collect", "3 finish")
	if b.c.Pending() {
		t.Error("something is to be written")
	}
}

func TestIterationWithoutSync(t *testing.T) {
	b := newBench(t, Options{})
	f := b.add(1)
	f.quiet = true
	f.collect = func(t *Iteration) { t.Batch.SetHardState(b.log.Log(1), replication.HardState{Term: 2}) }
	b.w.Iterate()
	b.c.Commit()
	b.wants("commit")
	// What one turn asked for does not stick to the next.
	f.saves(1)
	b.post(1, "a")
	b.w.Iterate()
	f.collect = func(t *Iteration) { t.Batch.SetHardState(b.log.Log(1), replication.HardState{Term: 3}) }
	b.c.Commit()
	b.w.Iterate()
	b.wants("1 deliver a", "send to 9: 1/1", "commit", "sync", "send to 8: 1/1", "1 saved")
	b.c.Commit()
	b.wants("commit")
}

// Iterations continue during an fsync, and all their writes share the next one.
func TestIterationsShareOneSync(t *testing.T) {
	b := newBench(t, Options{})
	other := NewWorker(b.w.opts)
	f, g := b.add(1), &fake{b: b, id: 2}
	other.Do(func(w *Worker) { w.Add(g) })
	f.quiet, g.quiet = true, true
	f.saves(1)
	b.w.Iterate()
	f.saves(2)
	b.post(1, "a")
	b.w.Iterate()
	g.saves(1)
	other.Iterate()
	if last := b.log.Log(1).Last(); last != 0 {
		t.Errorf("the log answers %d before it is written", last)
	}
	b.wants("send to 9: 1/1", "1 deliver a", "send to 9: 1/2", "send to 9: 2/1")
	b.c.Commit()
	b.wants("commit", "commit", "commit", "sync", "send to 8: 1/1", "send to 8: 1/2", "send to 8: 2/1")
	f.collect, g.collect = nil, nil
	b.w.Iterate()
	other.Iterate()
	b.wants("1 saved", "1 saved", "2 saved") // once for each turn
	if last := b.log.Log(1).Last(); last != 2 {
		t.Errorf("the log ends at %d", last)
	}
}

// A late message waits for earlier saves even if its own iteration writes nothing.
func TestLateMessageWaitsForEarlierSaves(t *testing.T) {
	b := newBench(t, Options{})
	f := b.add(1)
	f.quiet = true
	f.saves(1)
	b.w.Iterate()
	f.collect = func(t *Iteration) {
		t.SendLate(&replication.Outgoing{Node: 7, Message: replication.Message{Range: 1, Epoch: 5}})
	}
	b.post(1, "a")
	b.w.Iterate()
	b.wants("send to 9: 1/1", "1 deliver a")
	b.c.Commit()
	b.wants("commit", "sync", "send to 8: 1/1", "send to 7: 1/5")
}

// While an fsync hangs, the messages that wait for it use bounded memory. Once it completes, no
// more messages are dropped.
func TestLateMessagesAreBounded(t *testing.T) {
	b := newBench(t, Options{})
	f := b.add(1)
	f.quiet = true
	sent := func() (n int) {
		b.c.Commit()
		for _, line := range b.trace {
			if rest, ok := strings.CutPrefix(line, "send to 7:"); ok {
				n += len(strings.Fields(rest))
			}
		}
		b.settle()
		return n
	}
	answer := func(n int) {
		f.collect = func(t *Iteration) {
			for range n {
				t.SendLate(&replication.Outgoing{Node: 7, Message: replication.Message{Range: 1}})
			}
		}
		b.post(1, "a")
		b.w.Iterate()
		f.collect = nil
	}
	for range 2 {
		f.saves(1)
		b.post(1, "a")
		b.w.Iterate()
		for range 10 {
			answer(maxLateMessages / 4)
		}
		if n := sent(); n != maxLateMessages {
			t.Errorf("%d messages waited", n)
		}
	}
}

// An AfterSaves callback runs once earlier saves are published, or receives their error.
func TestAfterSaves(t *testing.T) {
	b := newBench(t, Options{})
	f := b.add(1)
	f.quiet = true
	b.settle()
	told := func(err error) { b.note("after saves: %d in the log, %v", b.log.Log(1).Last(), err) }
	wait := func() { b.w.Do(func(w *Worker) { w.AfterSaves(told) }); b.w.Iterate() }
	wait()
	b.wants("after saves: 0 in the log, <nil>") // none is under way
	f.saves(1)
	b.post(1, "a")
	b.w.Iterate()
	f.collect = nil
	b.trace = nil
	wait()
	b.wants()
	b.c.Commit()
	b.w.Iterate()
	b.wants("commit", "sync", "send to 8: 1/1", "1 saved", "after saves: 1 in the log, <nil>")
	f.saves(2)
	b.post(1, "a")
	b.w.Iterate()
	wait()
	b.trace = nil
	b.w.stopAll()
	b.wants("1 stop", "after saves: 1 in the log, the worker stopped before its pending log writes were saved")
}

// If no save is pending, an iteration that writes nothing does not wait for the committer.
func TestLateMessageIsSentImmediatelyWhenIdle(t *testing.T) {
	b := newBench(t, Options{})
	f := b.add(1)
	f.quiet = true
	b.settle()
	f.collect = func(t *Iteration) {
		t.SendLate(&replication.Outgoing{Node: 7, Message: replication.Message{Range: 1, Epoch: 5}})
		t.NotifySaved(f)
	}
	b.post(1, "a")
	b.w.Iterate()
	f.collect = nil
	b.wants("1 deliver a", "send to 7: 1/5")
	if b.c.Pending() {
		t.Error("the committer has something to do")
	}
	b.w.Iterate()
	b.wants("1 saved")
}

func TestRemovedReplicaIsNotNotifiedOfSave(t *testing.T) {
	b := newBench(t, Options{})
	b.add(1).saves(1)
	b.w.Iterate()
	b.c.Commit()
	b.w.Do(func(w *Worker) { w.Remove(1) })
	b.trace = nil
	b.w.box.items[0], b.w.box.items[1] = b.w.box.items[1], b.w.box.items[0] // removed first
	b.w.Iterate()
	b.wants("1 stop")
}

func TestFailedCommitEndsTheWorker(t *testing.T) {
	for _, op := range []memengine.Op{memengine.OpCommit, memengine.OpSync} {
		b := newBench(t, Options{})
		b.add(1).saves(1)
		b.add(2)
		b.fail[op] = errors.New("no room")
		b.w.Iterate()
		b.c.Commit()
		b.post(1, "a")
		if b.w.Iterate() || !b.w.Failed() {
			t.Fatal("goes on after its log failed")
		}
		want := []string{
			"1 collect", "2 collect", "send to 9: 1/1", "1 finish", "2 finish", "commit", "sync", "fatal",
			"refused 1 a",
		}
		if op == memengine.OpCommit {
			want = slices.Delete(want, 6, 7)
		}
		b.wants(want...) // nothing late left, nothing was told or delivered
		b.fail[op] = nil
		b.post(1, "a")
		if b.w.Iterate() {
			t.Fatal("takes turns")
		}
		b.wants()
		if len(b.fatal) != 1 || !strings.Contains(b.fatal[0].Error(), "no room") {
			t.Fatalf("told %v", b.fatal)
		}
	}
}

// A replica that finds its log corrupt panics with the error. The error's kind shows the node that
// its disk is at fault.
func TestPanicKeepsCorruptKind(t *testing.T) {
	b := newBench(t, Options{})
	b.add(7)
	b.w.Do(func(*Worker) { panic(fault.New(fault.Corrupt, "entry 9 is missing")) })
	if b.w.iterateRecovering(); len(b.fatal) != 1 || fault.KindOf(b.fatal[0]) != fault.Corrupt {
		t.Fatalf("told %v", b.fatal)
	}
}

func TestPanicIsFatalAndNamesTheRange(t *testing.T) {
	for _, call := range []string{"deliver", "tick", "poke", "collect", "finish"} {
		t.Run(call, func(t *testing.T) {
			b := newBench(t, Options{})
			first, f := b.add(6), b.add(7)
			f.wake = b.clock.Mono().Add(time.Millisecond)
			b.settle()
			first.quiet, f.panics = true, call
			first.saves(1)
			b.post(6, "a")
			b.post(7, "b")
			b.clock.Advance(time.Second)
			if b.w.iterateRecovering() || !b.w.Failed() {
				t.Fatal("goes on after a replica panicked")
			}
			if len(b.fatal) != 1 {
				t.Fatalf("told %v", b.fatal)
			}
			e := fault.As(b.fatal[0])
			if e.Kind != fault.Internal || e.Range != 7 || !strings.Contains(e.Text, "range 7") ||
				!strings.Contains(e.Text, "the log is broken") {
				t.Errorf("told %v: %s", e.Kind, e.Text)
			}
			if !strings.Contains(e.Error(), "scheduler_test.go") {
				t.Errorf("no stack in %s", e)
			}
			if call != "finish" && (slices.Contains(b.trace, "commit") || slices.Contains(b.trace, "send to 8: 6/1")) {
				t.Errorf("saved or sent after the panic: %v", b.trace)
			}
			// The batch was given up: the log is free for another.
			next := b.log.NewBatch()
			next.SetHardState(b.log.Log(6), replication.HardState{Term: 9})
			if err := next.Commit(true); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestPanicInDoIsFatal(t *testing.T) {
	b := newBench(t, Options{})
	b.w.Do(func(*Worker) { panic("nobody's fault") })
	b.w.iterateRecovering()
	if len(b.fatal) != 1 || !strings.Contains(b.fatal[0].Error(), "a worker panicked: nobody's fault") {
		t.Fatalf("told %v", b.fatal)
	}
}

func TestTicksAreNotCaughtUp(t *testing.T) {
	b := newBench(t, Options{})
	b.add(1).quiet = true
	b.settle()
	turn := func(d time.Duration, lines ...string) {
		t.Helper()
		b.clock.Advance(d)
		b.w.Iterate()
		b.wants(lines...)
	}
	turn(99 * time.Millisecond)
	turn(1*time.Millisecond, "1 tick")
	turn(0)
	turn(10*time.Second, "1 tick") // a hundred are due
	turn(0)
	turn(99 * time.Millisecond)
	turn(6*time.Millisecond, "1 tick") // a little late: the rhythm is kept
	turn(95*time.Millisecond, "1 tick")
}

// Idle replicas add no cost to an iteration, however many there are, and no iteration ticks them
// all.
func TestIterationTouchesOnlyActiveReplicas(t *testing.T) {
	const many = 4000
	b := newBench(t, Options{})
	for i := range many {
		b.add(base.RangeID(i + 1)).quiet = true
	}
	b.settle()
	taken := func() (n int) {
		for _, f := range b.members {
			n += f.turns
			f.turns = 0
		}
		return n
	}
	taken()
	b.post(7, "a")
	b.w.Iterate()
	if n := taken(); n != 1 {
		t.Errorf("%d residents took part in a turn with mail for one", n)
	}
	for range 2 {
		sum := 0
		for end := b.clock.Mono().Add(100 * time.Millisecond); b.w.NextWake() <= end; {
			b.clock.Advance(max(0, b.w.NextWake().Sub(b.clock.Mono())))
			b.w.Iterate()
			n := taken()
			if sum += n; n > many/5 {
				t.Errorf("%d residents ticked in one turn", n)
			}
		}
		if sum != many {
			t.Errorf("%d of %d residents ticked within an interval", sum, many)
		}
	}
}

func TestTickDoesNotActivateIdleReplica(t *testing.T) {
	b := newBench(t, Options{})
	b.add(1).idle = true
	b.add(2)
	b.settle()
	b.clock.Advance(100 * time.Millisecond)
	b.w.Iterate()
	b.wants("1 tick", "2 tick", "2 collect", "2 finish")
}

// A quiescent replica ticks less often until it receives something.
func TestQuiescentReplicaTicksLessOften(t *testing.T) {
	b := newBench(t, Options{})
	f := b.add(1)
	f.idle, f.rests, f.quiet = true, true, true
	b.settle()
	ticks := func(intervals int) (n int) {
		for range intervals {
			b.clock.Advance(b.w.opts.Tick)
			b.w.Iterate()
		}
		for _, line := range b.trace {
			if line == "1 tick" {
				n++
			}
		}
		b.trace = nil
		return n
	}
	if n := ticks(1 + 3*quiescentTickIntervals); n != 4 {
		t.Errorf("%d ticks at rest", n)
	}
	f.rests = false
	b.post(1, "a")
	b.w.Iterate()
	if n := ticks(5); n != 5 {
		t.Errorf("%d ticks after mail", n)
	}
}

func TestWakeSchedulesNotify(t *testing.T) {
	b := newBench(t, Options{})
	f := b.add(1)
	f.quiet = true
	b.settle()
	now := b.clock.Mono()
	next := func() time.Duration { // may be less, because a wheel sorts its items now and then
		for b.w.NextWake() > b.clock.Mono() {
			b.clock.Advance(b.w.NextWake().Sub(b.clock.Mono()))
			if b.w.Iterate(); len(b.trace) > 0 {
				break
			}
		}
		return b.clock.Mono().Sub(now)
	}
	f.wake = now.Add(30 * time.Millisecond)
	b.post(1, "a")
	b.w.Iterate()
	b.wants("1 deliver a")
	if at := next(); at != 30*time.Millisecond {
		t.Errorf("woken after %v", at)
	}
	b.wants("1 poke")
	f.wake = now.Add(60 * time.Millisecond)
	b.post(1, "b")
	b.w.Iterate()
	f.wake = now.Add(50 * time.Millisecond) // sooner than it said before
	b.post(1, "c")
	b.w.Iterate()
	b.trace = nil
	if at := next(); at != 50*time.Millisecond {
		t.Errorf("woken after %v", at)
	}
	b.wants("1 poke")
	if at := next(); at != 100*time.Millisecond {
		t.Errorf("next turn after %v", at)
	}
	b.wants("1 tick")
}

func TestFinishRequestsAnotherIteration(t *testing.T) {
	b := newBench(t, Options{})
	f := b.add(1)
	b.add(2)
	f.again = 2
	turns := 1
	for b.w.Iterate() {
		turns++
	}
	if turns != 3 {
		t.Errorf("%d turns", turns)
	}
	b.wants("1 collect", "2 collect", "1 finish", "2 finish", "1 collect", "1 finish", "1 collect", "1 finish")
}

func TestRemove(t *testing.T) {
	b := newBench(t, Options{})
	b.add(1)
	b.add(2)
	b.settle()
	b.post(1, "a")
	b.w.Do(func(w *Worker) { w.Remove(1); w.Remove(1); w.Remove(3) })
	b.post(1, "b")
	b.post(2, "c")
	b.clock.Advance(time.Second)
	b.w.Iterate()
	b.wants("1 deliver a", "1 stop", "refused 1 b", "2 deliver c", "2 tick", "2 collect", "2 finish")
	b.w.Do(func(w *Worker) {
		if w.members[1] != nil || w.members[2] == nil {
			t.Error("owns the wrong ranges")
		}
	})
	b.w.Iterate()
}

func TestMailboxIsBounded(t *testing.T) {
	b := newBench(t, Options{Mailbox: 3})
	b.add(1)
	b.settle()
	for i := range 5 {
		if got, want := b.post(1, i), i < 3; got != want {
			t.Errorf("post %d: %v", i, got)
		}
	}
	ran := false
	if !b.w.Do(func(*Worker) { ran = true }) {
		t.Error("mail to the worker itself was refused")
	}
	if !b.w.Respond(1, item{b, "answer"}) {
		t.Error("an answer that a replica waits for was refused")
	}
	if !b.w.Pending() {
		t.Error("nothing is pending")
	}
	b.w.Iterate()
	b.wants("1 deliver 0", "1 deliver 1", "1 deliver 2", "1 deliver answer", "1 collect", "1 finish")
	if !ran || b.w.Pending() || !b.post(1, 6) {
		t.Error("the mailbox was not emptied")
	}
}

func TestRunAndClose(t *testing.T) {
	defer leaktest.None(t)
	b := newBench(t, Options{})
	b.w.opts.Clock = clock.NewSystem()
	b.add(1).quiet = true
	b.add(2).quiet = true
	go b.c.Run()
	go b.w.Run()
	ran := make(chan struct{})
	b.w.Do(func(*Worker) { close(ran) })
	<-ran
	b.w.Close()
	b.c.Close()
	if n := len(b.trace); n < 2 || !slices.Equal(b.trace[n-2:], []string{"1 stop", "2 stop"}) {
		t.Errorf("ended with %v", b.trace)
	}
	if b.post(1, "late") || b.w.Do(func(*Worker) {}) {
		t.Error("takes mail after Close")
	}
}

// Every item that the mailbox accepted is completed, even if no iteration reads it because the
// worker closed or the log failed.
func TestUnprocessedMailIsRejected(t *testing.T) {
	defer leaktest.None(t)
	b := newBench(t, Options{})
	b.add(1).saves(1)
	b.fail[memengine.OpCommit] = errors.New("no room")
	done := make(chan struct{})
	b.w.box.post(mail{saved: &save{err: errors.New("no room")}})
	b.post(1, "a")
	b.w.Do(func(w *Worker) { w.Remove(1); close(done) })
	go b.w.Run()
	<-done
	b.w.Close()
	b.wants("refused 1 a", "1 stop")
}

func TestStopMayPanicToo(t *testing.T) {
	defer leaktest.None(t)
	b := newBench(t, Options{})
	b.add(1).panics = "collect"
	b.add(2).panics = "stop"
	b.add(3)
	b.w.Run() // ends by itself
	b.wants("1 collect", "fatal", "1 stop", "2 stop", "3 stop")
	b.w.Close()
}

func TestQuiescentReplicasTickTogether(t *testing.T) {
	b := newBench(t, Options{})
	for id := range base.RangeID(2) {
		f := b.add(id + 1)
		f.idle, f.rests, f.quiet = true, true, true
		b.settle()
		b.clock.Advance(b.w.opts.Tick)
		b.w.Iterate()
	}
	for b.trace = nil; len(b.trace) == 0; b.w.Iterate() {
		b.clock.Advance(b.w.opts.Tick)
	}
	if len(b.trace) != 2 {
		t.Errorf("the first rare tick runs %v, want both replicas", b.trace)
	}
}
