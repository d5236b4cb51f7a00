package command

import (
	"fmt"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

// Generators of everything that has a codec. Empty slices are drawn as nil, as decoders
// return them.

func drawBytes(t *rapid.T, label string) []byte {
	b := rapid.SliceOfN(rapid.SampledFrom([]byte{0, 1, 'a', 0xff}), 0, 4).Draw(t, label)
	if len(b) == 0 {
		return nil
	}
	return b
}

func drawSpan(t *rapid.T) base.Span {
	if rapid.Bool().Draw(t, "point") {
		return drawPoint(t)
	}
	return base.Span{Start: drawBytes(t, "start"), End: drawBytes(t, "end")}
}

func drawPoint(t *rapid.T) base.Span {
	return base.PointSpan(keys.User(base.DefaultKeyspace, drawBytes(t, "key")))
}

func drawStamp(t *rapid.T, label string) base.Timestamp {
	return base.Timestamp(rapid.Uint64().Draw(t, label))
}

func drawPartition(t *rapid.T) base.PartitionID {
	return base.PartitionID{
		Topic:     base.TopicID(rapid.Uint64Range(1, 300).Draw(t, "topic")),
		Partition: base.Partition(rapid.Uint32().Draw(t, "partition")),
	}
}

// several draws up to n items; nil if none.
func several[T any](t *rapid.T, n int, label string, item func(*rapid.T) T) []T {
	var out []T
	for range rapid.IntRange(0, n).Draw(t, label) {
		out = append(out, item(t))
	}
	return out
}

func drawCompare(t *rapid.T) mvcc.Compare {
	c := mvcc.Compare{
		Span:     drawSpan(t),
		Target:   mvcc.Target(rapid.IntRange(0, int(mvcc.TargetLease)).Draw(t, "target")),
		Relation: mvcc.Relation(rapid.IntRange(0, int(mvcc.NotEqual)).Draw(t, "relation")),
	}
	if c.Target == mvcc.TargetValue {
		c.Value = drawBytes(t, "value")
	} else {
		c.Number = rapid.Int64().Draw(t, "number")
	}
	return c
}

func drawOp(depth int) func(t *rapid.T) mvcc.Op {
	return func(t *rapid.T) mvcc.Op {
		last := mvcc.OpTxn
		if depth == 3 {
			last = mvcc.OpDelete
		}
		op := mvcc.Op{Kind: mvcc.OpKind(rapid.IntRange(int(mvcc.OpRange), int(last)).Draw(t, "op"))}
		switch op.Kind {
		case mvcc.OpRange:
			op.Span = drawSpan(t)
			op.Range = drawRangeOptions(t)
		case mvcc.OpPut:
			op.Span, op.Value = drawPoint(t), drawBytes(t, "value")
			op.Lease = rapid.Int64().Draw(t, "lease")
			op.IgnoreValue, op.IgnoreLease = rapid.Bool().Draw(t, "iv"), rapid.Bool().Draw(t, "il")
			op.PrevKV = rapid.Bool().Draw(t, "prev")
		case mvcc.OpDelete:
			op.Span, op.PrevKV = drawSpan(t), rapid.Bool().Draw(t, "prev")
		case mvcc.OpTxn:
			op.Txn = drawTxn(depth + 1)(t)
		}
		return op
	}
}

func drawRangeOptions(t *rapid.T) mvcc.RangeOptions {
	o := mvcc.RangeOptions{
		At: drawStamp(t, "at"), Limit: rapid.Int64().Draw(t, "limit"),
		CountOnly: rapid.Bool().Draw(t, "count"), KeysOnly: rapid.Bool().Draw(t, "keys"),
		Sort:  mvcc.SortTarget(rapid.IntRange(0, int(mvcc.SortValue)).Draw(t, "sort")),
		Order: mvcc.SortOrder(rapid.IntRange(0, int(mvcc.SortDescend)).Draw(t, "order")),
	}
	if rapid.Bool().Draw(t, "filter") {
		o.MinMod, o.MaxMod = drawStamp(t, "min mod"), drawStamp(t, "max mod")
		o.MinCreate, o.MaxCreate = drawStamp(t, "min create"), drawStamp(t, "max create")
	}
	return o
}

func drawTxn(depth int) func(t *rapid.T) *mvcc.Txn {
	return func(t *rapid.T) *mvcc.Txn {
		return &mvcc.Txn{
			Compares: several(t, 2, "compares", drawCompare),
			Then:     several(t, 3, "then", drawOp(depth)),
			Else:     several(t, 2, "else", drawOp(depth)),
		}
	}
}

func drawWrite(t *rapid.T) mvcc.Write {
	w := mvcc.Write{Key: drawPoint(t).Start, Delete: rapid.Bool().Draw(t, "delete")}
	if !w.Delete {
		w.Value = drawBytes(t, "value")
	}
	return w
}

func drawEvent(t *rapid.T) timeline.NewEvent {
	e := timeline.NewEvent{
		MessageID:   rapid.StringN(0, 3, -1).Draw(t, "message id"),
		OrderingKey: drawBytes(t, "ordering key"),
		Headers: several(t, 2, "headers", func(t *rapid.T) timeline.Header {
			return timeline.Header{Name: rapid.StringN(0, 3, -1).Draw(t, "name"), Value: drawBytes(t, "value")}
		}),
		Payload: drawBytes(t, "payload"),
		DueMS:   rapid.Int64().Draw(t, "due"),
		DelayMS: rapid.Int64().Draw(t, "delay"),
		Replace: rapid.Bool().Draw(t, "replace"), UniqueWhileUnfinished: rapid.Bool().Draw(t, "unique"),
		Expects: rapid.Bool().Draw(t, "expects"),
	}
	if rapid.Bool().Draw(t, "limited") {
		e.RetryAfterMS = rapid.Int64().Draw(t, "retry after")
	}
	if e.Expects {
		e.LastSeq = rapid.Int64().Draw(t, "last")
	}
	e.OnlyIf = drawBytes(t, "guard")
	return e
}

func drawLead(t *rapid.T) base.Lead {
	ms := rapid.Int64Range(0, base.MaxTimestamp.Millis())
	return base.Lead{MS: ms.Draw(t, "lead"), SinceMS: ms.Draw(t, "since")}
}

func drawPolicy(t *rapid.T) base.TopicPolicy { return rapid.Make[base.TopicPolicy]().Draw(t, "policy") }

func drawRequest(t *rapid.T) base.RequestID {
	return base.RequestID{Client: rapid.Uint64().Draw(t, "client"), Number: rapid.Uint64().Draw(t, "request")}
}

func drawPosition(t *rapid.T) base.Position {
	return base.Position{DueMS: rapid.Int64().Draw(t, "due"), Seq: rapid.Uint64().Draw(t, "sequence")}
}

func drawBody(t *rapid.T, k Kind) any {
	switch k {
	case KindTxn:
		return drawTxn(1)(t)
	case KindUpdate:
		return &mvcc.Update{
			Snapshot: drawStamp(t, "snapshot"), Reads: several(t, 3, "reads", drawSpan),
			Writes: append(several(t, 2, "writes", drawWrite), drawWrite(t)),
		}
	case KindPrewrite:
		p := &twophase.Prewrite{
			Attempt: drawAttempt(t), Primary: drawBytes(t, "primary"), Snapshot: drawStamp(t, "snapshot"),
			Reads:    several(t, 3, "reads", drawSpan),
			Writes:   append(several(t, 2, "writes", drawWrite), drawWrite(t)),
			Implicit: rapid.Bool().Draw(t, "implicit"), Parts: several(t, 3, "parts", drawPart),
		}
		if rapid.Bool().Draw(t, "events") {
			p.Writes, p.Items = nil, []timeline.Item{drawItem(t)}
		}
		return p
	case KindResolve:
		return &twophase.Resolve{Outcomes: several(t, 3, "outcomes", func(t *rapid.T) twophase.Outcome {
			o := twophase.Outcome{
				Attempt: drawAttempt(t), Committed: drawStamp(t, "committed"), Spans: several(t, 3, "spans", drawSpan),
				Last: rapid.Bool().Draw(t, "last"),
			}
			if rapid.Bool().Draw(t, "anchored") {
				o.Anchor = drawPoint(t).Start
			}
			return o
		})}
	case KindProbe:
		return &twophase.Probe{Attempt: drawAttempt(t), Anchor: drawPoint(t).Start}
	case KindSweepAttempts:
		return &twophase.Sweep{}
	case KindLoad:
		l := &Load{
			Restore: Restore{drawStamp(t, "restore"), drawStamp(t, "backup"), drawStamp(t, "until")},
			Span:    keys.KeyspaceSpan(base.DefaultKeyspace),
			Begins:  rapid.Bool().Draw(t, "begins"), Resumes: rapid.Bool().Draw(t, "resumes"),
		}
		for range rapid.IntRange(0, 3).Draw(t, "records") {
			key := keys.AppendPrefix(nil, keys.FamilyTimer, drawPoint(t).Start) // whose value no command reads
			l.Records = AppendRecord(l.Records, key, drawBytes(t, "value"))
		}
		if l.Loose = len(l.Records) > 0 && rapid.Bool().Draw(t, "loose"); len(l.Records) > 0 && !l.Loose {
			l.Records = Pack(l.Records)
		}
		if rapid.Bool().Draw(t, "opens") {
			l.Opens, l.GCThreshold = true, drawStamp(t, "horizon")
			l.Gaps = several(t, 2, "gaps", func(t *rapid.T) Gap {
				return Gap{drawStamp(t, "after"), drawStamp(t, "before")}
			})
		}
		return l
	case KindClose:
		return &twophase.Close{}
	case KindPublish:
		return &timeline.Publish{Batches: several(t, 3, "batches", func(t *rapid.T) timeline.Batch {
			b := timeline.Batch{Partition: drawPartition(t), Events: several(t, 3, "events", drawEvent)}
			if n := uint32(len(b.Events)); rapid.Bool().Draw(t, "parts") {
				first := rapid.Uint32Range(0, n).Draw(t, "cut")
				b.Parts = []timeline.Part{
					{Request: drawRequest(t), Events: first, Atomic: rapid.Bool().Draw(t, "atomic")},
					{First: first, Events: n - first},
				}
			}
			return b
		})}
	case KindSettle, KindSettleSparing, KindSnooze:
		return &timeline.Settle{Batches: several(t, 3, "batches", func(t *rapid.T) timeline.SettleBatch {
			b := timeline.SettleBatch{
				Partition:  drawPartition(t),
				Group:      base.GroupID(rapid.Uint64().Draw(t, "group")),
				Generation: rapid.Uint64().Draw(t, "generation"),
				Acks:       several(t, 3, "acks", drawPosition),
				Attempts: several(t, 3, "attempts", func(t *rapid.T) uint32 {
					return rapid.Uint32().Draw(t, "attempt")
				}),
				Failures: several(t, 3, "failures", func(t *rapid.T) timeline.Failure {
					return timeline.Failure{
						Position: drawPosition(t), Kind: timeline.FailureKind(rapid.Byte().Draw(t, "kind")),
						Attempt: rapid.Uint32().Draw(t, "attempt"),
						DelayMS: rapid.Int64().Draw(t, "delay"), Error: rapid.String().Draw(t, "error"),
					}
				}),
			}
			if b.Len() > 0 && rapid.Bool().Draw(t, "executions") {
				b.Executions = rapid.SliceOfN(rapid.Make[timeline.Execution](), b.Len(), b.Len()).Draw(t, "execution")
			}
			return b
		})}
	case KindDeadLetters:
		return &timeline.DeadLetterOp{
			Retry:     rapid.Ptr(rapid.Custom(drawPosition), true).Draw(t, "retry"),
			Partition: drawPartition(t), Group: base.GroupID(rapid.Uint64().Draw(t, "group")),
			Numbers: several(t, 3, "numbers", func(t *rapid.T) uint64 { return rapid.Uint64().Draw(t, "number") }),
			Redrive: rapid.Bool().Draw(t, "redrive"), Replay: several(t, 3, "replayed", drawPosition),
		}
	case KindChangeGroup:
		return &timeline.ChangeGroup{
			Group: base.GroupID(rapid.Uint64().Draw(t, "group")), Delete: rapid.Bool().Draw(t, "delete"),
			To: timeline.Start{Behind: drawPosition(t)}, Partitions: several(t, 3, "partitions", drawPartition),
		}
	case KindRecords:
		return &timeline.WriteRecords{Writes: several(t, 3, "writes", func(t *rapid.T) timeline.RecordWrite {
			w := timeline.RecordWrite{
				Partition: drawPartition(t), Action: timeline.RecordAction(rapid.IntRange(1, 11).Draw(t, "action")),
				Event: timeline.Ref{Position: drawPosition(t)}, Group: 1, Attempt: rapid.Uint32().Draw(t, "attempt"),
				Name: rapid.String().Draw(t, "name"), DurationMS: rapid.Int64().Draw(t, "duration"),
				Awaited: several(t, 2, "awaited", func(t *rapid.T) string { return rapid.StringN(1, 3, -1).Draw(t, "n") }),
			}
			if w.Action == timeline.ActionSignal {
				w.DurationMS = 0
				w.SentMS = rapid.Int64Min(0).Draw(t, "sent")
				w.Start = rapid.SampledFrom([][]byte{nil, []byte(`{"args":1}`)}).Draw(t, "start")
			}
			if w.Action == timeline.ActionFinish && rapid.Bool().Draw(t, "workflow") {
				w.Finish = &timeline.Finish{Run: rapid.Uint32().Draw(t, "run"), Signals: []uint32{0, 300}}
			}
			if w.Action == timeline.ActionStep {
				w.KnownSignals = rapid.Ptr(rapid.Uint32(), true).Draw(t, "known signals")
			}
			if w.EndsDelivery() && rapid.Bool().Draw(t, "executions") {
				w.Execution = rapid.Make[timeline.Execution]().Draw(t, "execution")
			}
			if w.Action == timeline.ActionSuspendWorkflow {
				w.Suspension = rapid.Make[timeline.Suspension]().Draw(t, "suspension")
				w.WithStep = rapid.Bool().Draw(t, "with a step")
			}
			if w.Action == timeline.ActionWake {
				w.Suspension.UntilMS = w.DurationMS
				w.DurationMS = 0
			}
			if w.Action == timeline.ActionRewrite {
				w.Rewrite = &timeline.Rewrite{
					Seen: 2, Keep: rapid.Uint32Range(0, 2).Draw(t, "keep"), LastMS: rapid.Int64Range(0, 9).Draw(t, "last"),
					Entries: [][]byte{{1}}, Signals: several(t, 2, "signals", func(t *rapid.T) uint32 {
						return rapid.Uint32().Draw(t, "signal")
					}),
				}
			}
			return w
		})}
	case KindTombstones:
		return &Tombstones{Span: drawSpan(t)}
	case KindAssign:
		return &timeline.Assign{List: several(t, 3, "assignments", func(t *rapid.T) timeline.Assignment {
			a := timeline.Assignment{Position: drawPosition(t), Attempt: rapid.Uint32Range(0, 2).Draw(t, "attempt")}
			a.Partition, a.Group = drawPartition(t), base.GroupID(rapid.Uint64Range(1, 2).Draw(t, "group"))
			if a.Attempt > 0 {
				a.Member, a.Name = rapid.Uint64().Draw(t, "member"), rapid.String().Draw(t, "name")
				a.Kind = timeline.MemberKind(rapid.IntRange(0, 2).Draw(t, "kind"))
				a.LeftMS = rapid.Int64().Draw(t, "left")
				a.Terms = rapid.Make[timeline.Terms]().Draw(t, "terms")
				a.Custody = rapid.Make[timeline.Custody]().Draw(t, "custody")
				a.NameHash = rapid.Uint64().Draw(t, "name hash")
			}
			return a
		})}
	case KindOpenGroup:
		return &timeline.OpenGroup{Partitions: several(t, 3, "lanes", func(t *rapid.T) timeline.GroupPartition {
			return timeline.GroupPartition{
				Partition: drawPartition(t), Group: base.GroupID(rapid.Uint64().Draw(t, "group")),
			}
		})}
	case KindCreateGroup:
		return &timeline.CreateGroup{
			Policy: timeline.Policy{
				Window: rapid.Uint32().Draw(t, "window"), Paused: rapid.Bool().Draw(t, "paused"),
			},
			Group: base.GroupID(rapid.Uint64().Draw(t, "group")),
			Start: timeline.Start{
				Rule: timeline.StartRule(rapid.Byte().Draw(t, "start")), Behind: drawPosition(t),
			},
			Partitions: several(t, 3, "partitions", drawPartition),
		}
	case KindSetGCThreshold:
		return &SetGCThreshold{Span: drawSpan(t), GCThreshold: drawStamp(t, "horizon")}
	case KindSetBound:
		return &SetBound{Bound: drawStamp(t, "bound")}
	case KindRaiseFeature:
		return &RaiseFeature{Level: rapid.Uint32Range(0, Level).Draw(t, "level")}
	case KindSplit:
		return &Split{
			Key: drawPoint(t).Start, Right: base.RangeID(rapid.Uint64().Draw(t, "right")),
			ConfigEpoch: rapid.Uint64().Draw(t, "epoch"),
		}
	case KindSetLead:
		return &SetLead{Lead: drawLead(t)}
	case KindCountLive:
		return &CountLive{Missing: rapid.Int64().Draw(t, "missing")}
	case KindSetPolicy:
		return &SetPolicy{Span: drawSpan(t), Policy: drawPolicy(t)}
	case KindCancel:
		c := &timeline.Cancel{
			Partition: drawPartition(t), Events: several(t, 3, "events", drawRef),
			First: rapid.Uint32().Draw(t, "first"), Force: rapid.Bool().Draw(t, "force"),
		}
		c.Exact = len(c.Events) == 1 && rapid.Bool().Draw(t, "exact")
		return c
	case KindSweep:
		return &timeline.Sweep{Partitions: several(t, 3, "partitions", drawPartition)}
	case KindMove:
		return &timeline.Move{
			Partition: drawPartition(t), Event: drawRef(t), DueMS: rapid.Int64().Draw(t, "due"),
			DelayMS: rapid.Int64().Draw(t, "delay"),
			Replace: rapid.Bool().Draw(t, "replace"), Payload: drawBytes(t, "payload"),
			Exact: rapid.Bool().Draw(t, "exact"),
		}
	case KindChangeSchedule:
		c := &timeline.ChangeSchedule{
			Partition: drawPartition(t), Name: "s", Op: timeline.ScheduleOp(rapid.IntRange(1, 4).Draw(t, "operation")),
		}
		if c.Op == timeline.PutSchedule {
			c.Definition = timeline.Definition{
				Rule: rapid.Make[recur.Rule]().Draw(t, "rule"), Payload: drawBytes(t, "payload"),
				NoOverlap: rapid.Bool().Draw(t, "no overlap"),
			}
		}
		return c
	case KindFreeze:
		return new(rapid.Make[Freeze]().Draw(t, "freeze"))
	case KindMerge:
		return new(rapid.Make[Merge]().Draw(t, "merge"))
	case KindAbortMerge:
		return new(rapid.Make[AbortMerge]().Draw(t, "abort"))
	case KindMarkLoss:
		return &MarkLoss{}
	case KindLeases, KindEndLeases:
		last := map[Kind]lease.OpKind{KindLeases: lease.Release, KindEndLeases: lease.Expire}[k]
		return &lease.Batch{Ops: several(t, 3, "operations", func(t *rapid.T) lease.Op {
			return lease.Op{
				Kind:  lease.OpKind(rapid.IntRange(1, int(last)).Draw(t, "operation")),
				Lease: lease.Key(base.DefaultKeyspace, rapid.Int64Range(1, 2).Draw(t, "lease")),
				TTL:   rapid.Int64Range(lease.MinTTL, lease.MaxTTL).Draw(t, "time to live"),
				User:  rapid.SampledFrom([]string{"", "ann"}).Draw(t, "user"), Last: rapid.Bool().Draw(t, "last"),
				At: base.Timestamp(rapid.Uint64().Draw(t, "at")), Keys: [][]byte{lease.Key(base.DefaultKeyspace, 9)},
			}
		})}
	case KindPlan:
		return &timeline.Plan{ClockMS: rapid.Int64Min(0).Draw(t, "clock"), Batches: several(t, 3, "batches",
			func(t *rapid.T) timeline.PlanBatch {
				return timeline.PlanBatch{Partition: drawPartition(t), Steps: several(t, 3, "steps", drawPlanStep)}
			})}
	}
	return nil
}

func drawPlanStep(t *rapid.T) timeline.PlanStep {
	from := rapid.Int64Range(0, 1<<40).Draw(t, "from")
	return timeline.PlanStep{
		Name: "s", Version: base.Timestamp(rapid.Uint64().Draw(t, "version")), FromMS: from, ToMS: from + 2000,
		RunsMS: []int64{from + 1000, from + 2000}, Skipped: rapid.Uint64().Draw(t, "skipped"),
	}
}

func drawAttempt(t *rapid.T) base.Attempt { return rapid.Make[base.Attempt]().Draw(t, "attempt") }

func drawPart(t *rapid.T) twophase.Part {
	return twophase.Part{First: drawBytes(t, "first"), Last: drawBytes(t, "last")}
}

func drawAnswer(t *rapid.T) twophase.Response {
	a := twophase.Response{Done: rapid.Bool().Draw(t, "done"), InUse: rapid.Bool().Draw(t, "left")}
	a.State, a.At = twophase.State(rapid.Byte().Draw(t, "state")), drawStamp(t, "at")
	a.Primary, a.Implicit, a.Parts = rapid.Bool().Draw(t, "primary"), rapid.Bool().Draw(t, "implicit"), several(t, 3,
		"parts", drawPart)
	return a
}

func drawRef(t *rapid.T) timeline.Ref {
	if id := rapid.String().Draw(t, "id"); id != "" {
		return timeline.Ref{
			MessageID: id, KeyDigest: rapid.Uint64().Draw(t, "key"), Undoes: rapid.Bool().Draw(t, "undoes"),
		}
	}
	return timeline.Ref{Position: drawPosition(t)}
}

func drawKind(t *rapid.T) Kind {
	return rapid.Custom(func(t *rapid.T) Kind {
		return Kind(rapid.IntRange(int(KindNoop), len(kinds)-1).Draw(t, "kind"))
	}).Filter(Kind.known).Draw(t, "known kind")
}

func drawHeader(t *rapid.T, k Kind) Header {
	return Header{
		Kind: k, RequestAttempt: base.RequestAttempt{
			Request: drawRequest(t),
			IsRetry: rapid.Bool().Draw(t, "again"),
		},

		SpanEpoch: rapid.Uint64().Draw(t, "span epoch"), Timed: rapid.Bool().Draw(t, "timed"),
		Timestamp: drawStamp(t, "stamp"), Time: drawStamp(t, "time"),
	}
}

func drawDescriptor(t *rapid.T) base.RangeDescriptor {
	d := rapid.MakeCustom[base.RangeDescriptor](fuzztest.Records).Draw(t, "range")
	if d.Span = drawSpan(t); len(d.Replicas) == 0 {
		d.Replicas = nil
	}
	return d
}

// normal makes what was drawn comparable with what was decoded: an empty start is nil.
func normal(v any) string { return fmt.Sprintf("%+v", flatten(v)) }

func flatten(v any) any {
	switch b := v.(type) {
	case *mvcc.Txn:
		return flattenTxn(b)
	case *twophase.Prewrite:
		if len(b.Items) > 0 { // which have pointers
			rest := *b
			rest.Items = nil
			return []any{rest, b.Items[0].Partition, timeline.AppendItem(nil, &b.Items[0])}
		}
		return *b
	case *timeline.WriteRecords:
		var parts []any
		for _, w := range b.Writes {
			rewrite := fmt.Sprintf("%+v", w.Rewrite) // As a field, it would print as an address.
			w.Rewrite = nil
			parts = append(parts, w, rewrite)
		}
		return parts
	case *timeline.Publish:
		return *b
	case *timeline.Settle:
		return *b
	case *timeline.CreateGroup:
		return *b
	case *timeline.DeadLetterOp:
		return *b
	case *timeline.ChangeGroup:
		return *b
	case *timeline.Assign:
		return *b
	case *timeline.OpenGroup:
		return *b
	case *SetGCThreshold:
		return *b
	case *SetBound:
		return *b
	case *RaiseFeature:
		return *b
	case *Split:
		return *b
	case *SetPolicy:
		return *b
	case *CountLive:
		return *b
	case *timeline.Sweep:
		return *b
	case *timeline.Cancel:
		return *b
	case *timeline.Move:
		return *b
	}
	return v
}

func flattenTxn(t *mvcc.Txn) string {
	s := fmt.Sprintf("if %+v", t.Compares)
	for _, ops := range [][]mvcc.Op{t.Then, t.Else} {
		s += " branch"
		for _, op := range ops {
			if op.Txn != nil {
				s += " [" + flattenTxn(op.Txn) + "]"
				op.Txn = nil
			}
			s += fmt.Sprintf(" %+v", op)
		}
	}
	return s
}

func drawItem(t *rapid.T) timeline.Item {
	it := timeline.Item{Index: rapid.Uint32().Draw(t, "index"), Partition: drawPartition(t)}
	ref := drawRef(t)
	switch rapid.IntRange(0, 4).Draw(t, "item") {
	case 0:
		e := drawEvent(t)
		it.Publish = &e
	case 1:
		it.Cancel, it.IfPending = &ref, rapid.Bool().Draw(t, "if pending")
	case 2:
		it.Move = &timeline.Move{Partition: it.Partition, Event: ref, DueMS: rapid.Int64().Draw(t, "move to")}
	case 3:
		it.Ack = &timeline.Ack{
			Group: 3, Generation: rapid.Uint64().Draw(t, "generation"), Position: ref.Position, Attempt: 2,
		}
	case 4:
		it.Decide = &timeline.Decision{Position: ref.Position, Skip: rapid.Bool().Draw(t, "skip")}
	}
	return it
}
