package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// This file encodes, decodes and applies the commands that change schedules and publish their runs.

func encodeChangeSchedule(c *timeline.ChangeSchedule) (p parts) {
	p.partition(c.Partition)
	p.body = codec.AppendBool(append(codec.AppendBytes(nil, c.Name), byte(c.Op)), c.AwaitPlan)
	if c.Op == timeline.PutSchedule {
		p.body = timeline.AppendDefinition(p.body, &c.Definition)
	}
	return p
}

func decodeChangeSchedule(d bodyDecoder) (*timeline.ChangeSchedule, error) {
	c := &timeline.ChangeSchedule{Partition: d.partition(), Name: d.Text(), Op: timeline.ScheduleOp(d.Byte())}
	c.AwaitPlan = d.Bool()
	switch {
	case c.Name == "":
		d.Fail("the name of a schedule must not be empty")
	case c.Op == timeline.PutSchedule:
		c.Definition = timeline.ReadDefinition(&d.Reader)
	case c.Op == 0 || c.Op > timeline.DeleteSchedule:
		d.Fail("unknown operation %d on a schedule", c.Op)
	}
	return c, d.finish()
}

// putsSchedule reports whether a ChangeSchedule needs free disk space. Pausing and deleting must
// work on a full disk.
func putsSchedule(body any) bool { return body.(*timeline.ChangeSchedule).Op == timeline.PutSchedule }

func applyChangeSchedule(a application, c *timeline.ChangeSchedule) (res Result, err error) {
	part := timeline.Part{Request: a.Request, Events: 1}
	res.Changes, err = timeline.ChangeOnce(a.view, c.Partition, part, func() ([]timeline.Changed, error) {
		changed, err := timeline.ApplyChangeSchedule(a.eventEnv(), a.Timestamp, c)
		if err == nil && a.Effects != nil {
			a.Effects.Schedules = append(a.Effects.Schedules, ScheduleChange{c.Partition, changed.Position.DueMS})
		}
		return []timeline.Changed{changed}, err
	})
	return res, err
}

func encodePlan(plan *timeline.Plan) (p parts) {
	p.body = codec.AppendNumbers(nil, uint64(plan.ClockMS), uint64(len(plan.Batches)))
	for i := range plan.Batches {
		p.partition(plan.Batches[i].Partition)
		p.body = codec.AppendList(p.body, plan.Batches[i].Steps, func(b []byte, s *timeline.PlanStep) []byte {
			b = codec.AppendNumbers(codec.AppendBytes(b, s.Name), uint64(s.Version), uint64(s.FromMS), uint64(s.ToMS),
				s.Skipped)
			return codec.AppendList(b, s.RunsMS, func(b []byte, ms *int64) []byte {
				return binary.AppendUvarint(b, uint64(*ms))
			})
		})
	}
	return p
}

func decodePlan(d bodyDecoder) (*timeline.Plan, error) {
	plan := &timeline.Plan{ClockMS: int64(d.Uvarint()), Batches: codec.Make[timeline.PlanBatch](&d.Reader, 1)}
	for i := range plan.Batches {
		plan.Batches[i] = timeline.PlanBatch{Partition: d.partition(), Steps: codec.List(&d.Reader, 6, readPlanStep)}
	}
	return plan, d.finish()
}

func readPlanStep(r *codec.Reader, s *timeline.PlanStep) {
	s.Name, s.Version = r.Text(), base.Timestamp(r.Uvarint())
	s.FromMS, s.ToMS, s.Skipped = int64(r.Uvarint()), int64(r.Uvarint()), r.Uvarint()
	s.RunsMS = codec.List(r, 1, func(r *codec.Reader, ms *int64) { *ms = int64(r.Uvarint()) })
	valid, previous := s.FromMS >= 0 && s.FromMS < s.ToMS, s.FromMS
	for _, ms := range s.RunsMS {
		valid, previous = valid && previous < ms && ms <= min(s.ToMS, timeline.MaxDueMS), ms
	}
	if !valid || s.ToMS > timeline.MaxDueMS && s.ToMS != recur.Never {
		r.Fail("the times in the plan of schedule %q are out of order or out of range", s.Name)
	}
}

func applyPlan(a application, plan *timeline.Plan) (Result, error) {
	planned, err := timeline.ApplyPlan(a.eventEnv(), a.Timestamp, plan)
	if err == nil && a.Effects != nil {
		a.Effects.planned(&planned, a.state.Clock.Millis())
	}
	return Result{}, err
}
