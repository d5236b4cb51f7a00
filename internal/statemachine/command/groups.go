package command

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// This file encodes, decodes and applies the commands for consumer groups and retention.

// SettleHeader returns the header for a Settle command, which records acks and failed deliveries.
// If there are failures, the header tells the leader to attach the timestamp oracle's current time.
// Redelivery delays are measured from that time.
func SettleHeader(s *timeline.Settle) Header {
	h := Header{Kind: KindSettle}
	for i := range s.Batches {
		for _, f := range s.Batches[i].Failures {
			switch h.Timed = true; {
			case f.Kind == timeline.FailureSnooze || f.Member != 0:
				h.Kind = KindSnooze
			case f.Kind == timeline.FailureUntaken && h.Kind == KindSettle:
				h.Kind = KindSettleSparing
			}
		}
	}
	return h
}

func encodeSettle(s *timeline.Settle) (p parts) {
	p.body = binary.AppendUvarint(p.body, uint64(len(s.Batches)))
	for i := range s.Batches {
		batch := &s.Batches[i]
		p.partition(batch.Partition)
		p.body = codec.AppendNumbers(p.body, uint64(batch.Group), batch.Generation, uint64(len(batch.Acks)))
		for _, pos := range batch.Acks {
			p.body = codec.AppendPosition(p.body, pos)
		}
		p.body = codec.AppendList(p.body, batch.Attempts, appendAttempt)
		p.body = codec.AppendList(p.body, batch.Failures, func(b []byte, f *timeline.Failure) []byte {
			b = append(codec.AppendPosition(b, f.Position), byte(f.Kind))
			b = binary.AppendVarint(binary.AppendUvarint(b, uint64(f.Attempt)), f.DelayMS)
			return codec.AppendBytes(b, f.Error)
		})
	}
	hasExecutions := settleHasExecutions(s)
	if namesMembers(s) || hasExecutions { // older nodes cannot decode this part, so it requires KindSnooze
		for i := range s.Batches {
			for _, f := range s.Batches[i].Failures {
				p.body = binary.AppendUvarint(p.body, f.Member)
			}
		}
	}
	if hasExecutions {
		p.body = appendSettleExecutions(p.body, s)
	}
	return p
}

func namesMembers(s *timeline.Settle) bool {
	return slices.ContainsFunc(s.Batches, func(b timeline.SettleBatch) bool {
		return slices.ContainsFunc(b.Failures, func(f timeline.Failure) bool { return f.Member != 0 })
	})
}

func decodeSettle(d bodyDecoder) (*timeline.Settle, error) {
	s := &timeline.Settle{Batches: codec.Make[timeline.SettleBatch](&d.Reader, 4)}
	for i := range s.Batches {
		batch := &s.Batches[i]
		batch.Partition = d.partition()
		batch.Group, batch.Generation = base.GroupID(d.Uvarint()), d.Uvarint()
		batch.Acks = codec.Make[base.Position](&d.Reader, 2)
		for j := range batch.Acks {
			batch.Acks[j] = d.Position()
		}
		batch.Attempts = codec.List(&d.Reader, 1, readAttempt)
		batch.Failures = codec.List(&d.Reader, 6, func(r *codec.Reader, f *timeline.Failure) {
			f.Position, f.Kind = r.Position(), timeline.FailureKind(r.Byte())
			f.Attempt, f.DelayMS, f.Error = r.Uint32(), r.Varint(), r.Text()
		})
	}
	if d.Len() > 0 {
		for _, batch := range s.Batches {
			for j := range batch.Failures {
				batch.Failures[j].Member = d.Uvarint()
			}
		}
		if d.Len() > 0 {
			readSettleExecutions(&d.Reader, s)
		} else if !namesMembers(s) {
			d.Fail("the optional list of members must name one")
		}
	}
	return s, d.finish()
}

func appendAttempt(b []byte, n *uint32) []byte { return binary.AppendUvarint(b, uint64(*n)) }

func readAttempt(r *codec.Reader, n *uint32) { *n = r.Uint32() }

func applySettle(a application, s *timeline.Settle) (res Result, err error) {
	if !a.Timed && SettleHeader(s).Timed {
		return res, fault.New(fault.Invalid,
			"a command that settles failed deliveries must carry the leader's current time")
	}
	res.Outcomes, err = timeline.ApplySettle(a.eventEnv(), s)
	if err == nil && a.Effects != nil {
		a.Effects.settled(s, res.Outcomes)
	}
	return res, err
}

func encodeDeadLetterOp(l *timeline.DeadLetterOp) (p parts) {
	p.partition(l.Partition)
	p.body = codec.AppendBool(binary.AppendUvarint(p.body, uint64(l.Group)), l.Redrive)
	p.body = codec.AppendList(p.body, l.Numbers, func(b []byte, n *uint64) []byte {
		return binary.AppendUvarint(b, *n)
	})
	p.body = codec.AppendList(p.body, l.Replay, func(b []byte, pos *base.Position) []byte {
		return codec.AppendPosition(b, *pos)
	})
	if l.Retry != nil {
		p.body = codec.AppendPosition(p.body, *l.Retry)
	}
	return p
}

func decodeDeadLetterOp(d bodyDecoder) (*timeline.DeadLetterOp, error) {
	l := &timeline.DeadLetterOp{Partition: d.partition(), Group: base.GroupID(d.Uvarint()), Redrive: d.Bool()}
	l.Numbers = codec.List(&d.Reader, 1, func(r *codec.Reader, n *uint64) { *n = r.Uvarint() })
	l.Replay = codec.List(&d.Reader, 2, func(r *codec.Reader, pos *base.Position) { *pos = r.Position() })
	if d.Len() > 0 {
		l.Retry = new(d.Position())
	}
	return l, d.finish()
}

func applyDeadLetterOp(a application, l *timeline.DeadLetterOp) (Result, error) {
	outcomes, retrying, err := timeline.ApplyDeadLetterOp(a.eventEnv(), l)
	if a.Effects != nil && len(retrying) > 0 {
		a.Effects.Groups = append(a.Effects.Groups,
			GroupChange{Partition: l.Partition, Group: l.Group, Retrying: retrying})
	}
	if a.Effects != nil {
		a.Effects.Recorded = append(a.Effects.Recorded, l.Partition)
	}
	return Result{Outcomes: outcomes}, err
}

func encodeCreateGroup(c *timeline.CreateGroup) (p parts) {
	p.body = timeline.AppendPolicy(timeline.AppendStart(binary.AppendUvarint(p.body, uint64(c.Group)), &c.Start),
		&c.Policy)
	p.each(c.Partitions)
	return p
}

func decodeCreateGroup(d bodyDecoder) (*timeline.CreateGroup, error) {
	c := &timeline.CreateGroup{
		Group: base.GroupID(d.Uvarint()), Start: timeline.ReadStart(&d.Reader), Policy: timeline.ReadPolicy(&d.Reader),
	}
	c.Partitions = d.each()
	return c, d.finish()
}

func applyCreateGroup(a application, c *timeline.CreateGroup) (Result, error) {
	err := timeline.ApplyCreateGroup(a.eventEnv(), c)
	return a.changed(c.Group, c.Partitions, err)
}

func encodeChangeGroup(c *timeline.ChangeGroup) (p parts) {
	p.body = timeline.AppendStart(codec.AppendBool(binary.AppendUvarint(p.body, uint64(c.Group)), c.Delete), &c.To)
	p.each(c.Partitions)
	if c.KeepWaiting {
		p.body = codec.AppendBool(p.body, true)
	}
	return p
}

func decodeChangeGroup(d bodyDecoder) (*timeline.ChangeGroup, error) {
	c := &timeline.ChangeGroup{Group: base.GroupID(d.Uvarint()), Delete: d.Bool(), To: timeline.ReadStart(&d.Reader)}
	c.Partitions = d.each()
	c.KeepWaiting = d.Len() > 0
	if c.KeepWaiting && !d.Bool() {
		d.Fail("the optional flag that keeps waiting jobs must be set when present")
	}
	return c, d.finish()
}

func applyChangeGroup(a application, c *timeline.ChangeGroup) (Result, error) {
	err := timeline.ApplyChangeGroup(a.eventEnv(), c)
	return a.changed(c.Group, c.Partitions, err)
}

func encodeOpenGroup(o *timeline.OpenGroup) (p parts) {
	p.body = binary.AppendUvarint(p.body, uint64(len(o.Partitions)))
	for _, l := range o.Partitions {
		p.partition(l.Partition)
		p.body = binary.AppendUvarint(p.body, uint64(l.Group))
	}
	return p
}

func decodeOpenGroup(d bodyDecoder) (*timeline.OpenGroup, error) {
	o := &timeline.OpenGroup{Partitions: codec.Make[timeline.GroupPartition](&d.Reader, 1)}
	for i := range o.Partitions {
		o.Partitions[i] = timeline.GroupPartition{Partition: d.partition(), Group: base.GroupID(d.Uvarint())}
	}
	return o, d.finish()
}

func applyOpenGroup(a application, o *timeline.OpenGroup) (Result, error) {
	err := timeline.ApplyOpenGroup(a.view, o)
	if err == nil && a.Effects != nil {
		for _, l := range o.Partitions {
			a.Effects.Groups = append(a.Effects.Groups, GroupChange{Partition: l.Partition, Group: l.Group})
		}
	}
	return Result{}, err
}

// changed adds an entry to a.Effects.Groups for each of the given partitions, unless err is set. It
// is called after a command has created, reset or deleted consumer group g.
func (a application) changed(g base.GroupID, partitions []base.PartitionID, err error) (Result, error) {
	if err == nil && a.Effects != nil {
		a.Effects.GroupsChanged = true
		for _, p := range partitions {
			a.Effects.Groups = append(a.Effects.Groups, GroupChange{Partition: p, Group: g})
		}
	}
	return Result{}, err
}

func encodeSweep(s *timeline.Sweep) (p parts) {
	p.each(s.Partitions)
	return p
}

func decodeSweep(d bodyDecoder) (*timeline.Sweep, error) {
	s := &timeline.Sweep{Partitions: d.each()}
	return s, d.finish()
}

func applySweep(a application, s *timeline.Sweep) (Result, error) {
	if !a.Timed {
		return Result{}, fault.New(fault.Invalid,
			"a command that deletes events past their retention must carry the leader's current time")
	}
	swept, err := timeline.ApplySweep(a.eventEnv(), s)
	if err == nil && a.Effects != nil {
		a.Effects.swept(swept)
	}
	return Result{}, err
}

// each encodes a list of partitions. It adds their keys to the spans that the command writes, and
// appends only their count to the command's body.
func (p *parts) each(partitions []base.PartitionID) {
	p.body = binary.AppendUvarint(p.body, uint64(len(partitions)))
	for _, id := range partitions {
		p.partition(id)
	}
}

// each decodes a list of partitions; it is the inverse of parts.each. The partition IDs come from
// the remaining entries of the command's write list.
func (d *bodyDecoder) each() (partitions []base.PartitionID) {
	if n := d.Uvarint(); n != uint64(len(d.writes)) {
		d.Fail("the body declares %d partitions, but the envelope lists %d", n, len(d.writes))
		return nil
	}
	for len(d.writes) > 0 && !d.Failed() {
		partitions = append(partitions, d.partition())
	}
	return partitions
}
