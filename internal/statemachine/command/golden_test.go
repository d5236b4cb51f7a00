package command

import (
	"flag"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

var rewrite = flag.Bool("rewrite", false, "regenerate the golden files in testdata")

// level4 are the fields that feature level 4 added. They have encodings of their own below.
var level4 = []string{
	"Write.Trace", "Write.Lease", "Item.IfPending", "Cancel.First", "State.FrozenFor", "State.MergedAt",
}

// Logs and state records keep the form in which they were written.
func TestCommandEncodingsAreStable(t *testing.T) {
	st := new(State)
	fuzztest.Fill(st, append(level4, "State.SpanLocks", "State.splitOff")...)
	encodings := map[string][]byte{
		"state": EncodeState(nil, st), "state of a merge": EncodeState(nil, &State{FrozenFor: 2, MergedAt: 3}),
	}
	for k := KindNoop; int(k) < len(kinds); k++ {
		if !k.known() {
			continue
		}
		body := rapid.Custom(func(t *rapid.T) any {
			rapid.Bool().Draw(t, "something") // some kinds draw nothing
			return drawBody(t, k)
		}).Example(0)
		if body != nil {
			body = reflect.New(reflect.TypeOf(body).Elem()).Interface()
			fuzztest.Fill(body, append(level4, "Prewrite.ReportOutcomes", "Item.Outcome", "DeadLetterOp.Retry",
				"Write.End", "Policy.RetryLimitSet", "Policy.KeyInFlight", "Policy.MaxInFlight", "Policy.RateEvents",
				"Failure.Member", "Item.IfUnfinished", "ChangeGroup.KeepWaiting", "Item.Record",
				"Assignment.Terms", "Assignment.Custody", "Assignment.NameHash",
				"Cancel.Force", "Cancel.Exact", "Move.Exact", "RecordWrite.Suspension",
				"NewEvent.UniqueWhileUnfinished", "Ref.KeyDigest", "Ref.AnyKey", "Ref.Undoes", "Policy.HoldsIDs",
				"RecordWrite.KnownSignals", "RecordWrite.WithStep",
				"RecordWrite.Start", "RecordWrite.Finish", "RecordWrite.Execution", "SettleBatch.Executions")...)
		}
		if w, ok := body.(*twophase.Prewrite); ok { // Fill's values depend on the number of fields in an item.
			w.Parts = []twophase.Part{{First: []byte("W"), Last: []byte("Y")}}
		}
		if c, ok := body.(*timeline.WriteRecords); ok { // The sample is a signal, which has a time instead of a duration.
			c.Writes[0].SentMS = c.Writes[0].DurationMS
		}
		if k == KindTxn {
			put := mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan([]byte("k")), Value: []byte("v")}
			body = &mvcc.Txn{
				Compares: []mvcc.Compare{{Span: base.PointSpan([]byte("c"))}}, Then: []mvcc.Op{put},
				Else: []mvcc.Op{{Kind: mvcc.OpRange, Span: put.Span}},
			}
		}
		encodings[kinds[k].name] = mustEncode(t, Header{Kind: k, SpanEpoch: 1, Timestamp: 2, Time: 3}, body)
	}
	leased := mvcc.OneOp(mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan([]byte("k")), Lease: 4, LeaseUser: "u"})
	encodings["put with a key lease"] = mustEncode(t, Header{Kind: KindTxn, SpanEpoch: 1, Timestamp: 2}, leased)
	encodings["update with a key lease"] = mustEncode(t, Header{Kind: KindUpdate, SpanEpoch: 1, Timestamp: 2},
		&mvcc.Update{Writes: []mvcc.Write{{Key: []byte("k"), Lease: 4}}})
	trace := &mvcc.Update{Writes: []mvcc.Write{{Key: []byte("k"), Trace: true}}}
	encodings["update with a trace"] = mustEncode(t,
		Header{Kind: KindUpdate, SpanEpoch: 1, Timestamp: 2, Time: 3}, trace)
	part := &timeline.Cancel{Partition: base.PartitionID{Topic: 1}, Events: []timeline.Ref{{MessageID: "a"}}, First: 2}
	encodings["later part of a cancel"] = mustEncode(t, Header{Kind: KindCancel, SpanEpoch: 1}, part)
	encodings["prewrite that reports outcomes"] = mustEncode(t, Header{Kind: KindPrewrite, SpanEpoch: 1, Timestamp: 2},
		&twophase.Prewrite{
			ReportOutcomes: true, Items: []timeline.Item{{Partition: part.Partition, Publish: &timeline.NewEvent{}}},
		})
	locked := newState()
	encodings["prewrite of a span"] = prewriteSpan(t, locked, "b", "d")
	if _, err := Apply(newView(), locked, encodings["prewrite of a span"], Local{}); err != nil {
		t.Fatal(err)
	}
	encodings["state with a span lock"] = EncodeState(nil, &State{SpanLocks: locked.SpanLocks})
	encodings["retry of a job"] = mustEncode(t, Header{Kind: KindDeadLetters, SpanEpoch: 1},
		&timeline.DeadLetterOp{Group: 2, Retry: &base.Position{DueMS: 3, Seq: 4}})
	nack := &timeline.Settle{Batches: []timeline.SettleBatch{{
		Partition: part.Partition, Failures: []timeline.Failure{{Kind: timeline.FailureNack, Attempt: 1, Member: 2}},
	}}}
	encodings["nack with a member"] = mustEncode(t, SettleHeader(nack), nack)
	execution := timeline.Execution{StartedMS: 2, EndedMS: 300, Worker: "w"}
	nack.Batches[0].Executions = []timeline.Execution{execution}
	encodings["nack with an execution"] = mustEncode(t, SettleHeader(nack), nack)
	finish := timeline.RecordWrite{Partition: part.Partition, Action: timeline.ActionFinish, Execution: execution}
	encodings["finish with an execution"] = mustEncode(t, Header{Kind: KindRecords, Timed: true},
		&timeline.WriteRecords{Writes: []timeline.RecordWrite{finish}})
	encodings["reset that keeps waiting jobs"] = mustEncode(t, Header{Kind: KindChangeGroup, SpanEpoch: 1},
		&timeline.ChangeGroup{Group: 2, KeepWaiting: true})
	encodings["cancel of a due event"] = timeline.AppendItem(nil,
		&timeline.Item{Cancel: &part.Events[0], IfPending: true, IfUnfinished: true})
	encodings["assignment with terms"] = timeline.AppendAssignment(nil,
		&timeline.Assignment{Attempt: 1, Terms: timeline.Terms{AllowedMS: 2, Sequence: 300}})
	encodings["assignment with custody"] = timeline.AppendAssignment(nil,
		&timeline.Assignment{Attempt: 1, Custody: timeline.Custody{Reconnects: 300, Presumed: true}})
	encodings["assignment with a name"] = timeline.AppendAssignment(nil, &timeline.Assignment{Attempt: 1, NameHash: 300})
	put := new(timeline.ChangeSchedule)
	fuzztest.Fill(put, "Definition.NoOverlap")
	put.Op = timeline.PutSchedule
	encodings["put of a schedule"] = mustEncode(t, Header{Kind: KindChangeSchedule, SpanEpoch: 1, Timestamp: 2}, put)
	encodings["schedule without overlap"] = timeline.AppendSchedule(nil, &timeline.Schedule{
		Definition: timeline.Definition{NoOverlap: true}, LastRun: base.Position{DueMS: 300, Seq: 4},
	})
	encodings["forced cancel"] = mustEncode(t, Header{Kind: KindCancel, SpanEpoch: 1},
		&timeline.Cancel{Partition: part.Partition, Events: part.Events, Force: true})
	encodings["exact cancel"] = mustEncode(t, Header{Kind: KindCancel, SpanEpoch: 1},
		&timeline.Cancel{Partition: part.Partition, Events: part.Events, Exact: true})
	encodings["exact move"] = mustEncode(t, Header{Kind: KindMove, SpanEpoch: 1, Timestamp: 2},
		&timeline.Move{Partition: part.Partition, DueMS: 300, Exact: true})
	encodings["suspension of a workflow"] = timeline.AppendRecordWrite(nil, &timeline.RecordWrite{
		Action:     timeline.ActionSuspendWorkflow,
		Suspension: timeline.Suspension{Steps: 2, Signals: 3, Cancelling: true, UntilMS: 300},
	})
	encodings["wake of a parent"] = timeline.AppendRecordWrite(nil,
		&timeline.RecordWrite{Action: timeline.ActionWake, Suspension: timeline.Suspension{UntilMS: 300}})
	encodings["suspension with a step"] = timeline.AppendRecordWrite(nil,
		&timeline.RecordWrite{Action: timeline.ActionSuspendWorkflow, WithStep: true, Name: "#1", Value: []byte{7}})
	encodings["step with known signals"] = timeline.AppendRecordWrite(nil,
		&timeline.RecordWrite{Action: timeline.ActionStep, KnownSignals: new(uint32(300))})
	encodings["rewrite of a workflow"] = timeline.AppendRecordWrite(nil, &timeline.RecordWrite{
		Action:  timeline.ActionRewrite,
		Rewrite: &timeline.Rewrite{Seen: 3, LastMS: 300, Keep: 2, Entries: [][]byte{{7}}, Signals: []uint32{4}},
	})
	encodings["reference with a key"] = timeline.AppendRef(nil,
		&timeline.Ref{MessageID: "a", KeyDigest: timeline.KeyDigest([]byte("k"))})
	encodings["policy of the workers"] = timeline.AppendPolicy(nil, &timeline.Policy{HoldsIDs: true})
	encodings["publish of a unique job"] = timeline.AppendItem(nil,
		&timeline.Item{Publish: &timeline.NewEvent{MessageID: "a", UniqueWhileUnfinished: true}})
	fuzztest.Golden(t, "testdata/commands.txt",
		"raise the directory's format version if a released version wrote it; then run this test with -rewrite",
		*rewrite, encodings)
}
