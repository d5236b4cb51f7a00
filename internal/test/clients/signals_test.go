//go:build e2e

package clients

import (
	"github.com/almanacdb/almanac/internal/test/clients/program"
)

// say calls SignalOrStart with a program of its own.
func (f *fixture) say(name, value string, body ...program.Statement) program.Job {
	job := program.Job{Path: f.job.Path, Main: block(program.Sequence, body...)}
	handle, err := f.signalOrStart(job, program.Signal{Name: name, Value: value})
	f.must(err)
	f.handle = handle
	return job
}

// Two messages arrive after a timeout, while no worker runs. Each run reads only one of them.
func unreadSignalsRestart(f *fixture) {
	f.say("say", "a", loop(2, receive(day, "say"), step("reply")))
	earlier := f.want(snoozed, "reply-0 after say=a")
	f.pause(true)
	f.advance(2 * day)
	f.say("say", "b", receive(0, "say"), step("reply-0"))
	last := f.say("say", "c", receive(0, "say"), step("last"))
	f.pause(false)
	later := f.want(succeeded, "reply-1 after timeout", "reply-0 after say=b", "last after say=c")
	if later[1].key == earlier[0].key {
		f.errorf("two runs have used the key %q", later[1].key)
	}

	want := program.Start(last, []program.Signal{{Name: "say", Value: "c"}}, nil)
	for !want.Done() {
		f.must(want.End(want.Open()[0]))
	}
	result, err := f.handle.Result(f.context())
	f.must(err)
	if run, _ := runOf(f.rest()); run != 2 || result != string(want.Result) {
		f.errorf("the run %d has returned %q, want %q from the run 2", run, result, want.Result)
	}
}

func signalThatNoRunReadsIsDead(f *fixture) {
	f.say("typo", "", step("work"))
	f.want(dead, "work", "work")
	f.wantError("signalOrStart")
	f.retry()
	f.want(dead, "work")
}

// remindOnce lets a payment race against a sleep, and receives the payment again after a pause.
func remindOnce(race program.Op) []program.Statement {
	return []program.Statement{
		block(race, receive(0, "paid"), sleep("patience", day)),
		step("remind"), sleep("pause", day), receive(day, "paid"), step("end"),
	}
}

func (f *fixture) payAfterReminder() {
	f.advance(day)
	f.want(snoozed, "remind")
	f.signal("paid", "17")
	f.advance(day)
}

// The interpreters race whole branches, and a branch that has lost still runs its own code.
// The later receive would otherwise wait in vain for the payment.
func receiveAfterLoserIsMisuse(f *fixture) {
	f.needBranches()
	f.begin(remindOnce(program.Race)...)
	f.payAfterReminder()
	f.want(dead)
	f.wantError("timeout")
}

func cancelledLoserTakesNothing(f *fixture) {
	if f.interpreter.name != "asyncio" {
		f.t.Skip("only asyncio can abandon a call")
	}
	f.begin(remindOnce(program.Select)...)
	f.payAfterReminder()
	f.want(succeeded, "end after paid=17")
}

func receiveLoopBesideSleepIsNoMisuse(f *fixture) {
	f.needBranches()
	f.begin(block(program.Join,
		loop(2, receive(0, "say"), step("reply")),
		block(program.Sequence, sleep("patience", day), step("remind"))))
	f.advance(day)
	f.want(snoozed, "remind")
	f.signal("say", "a")
	f.signal("say", "b")
	f.want(succeeded, "reply-0 after say=a", "reply-1 after say=b")
}
