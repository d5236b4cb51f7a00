package command

import (
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// This file encodes, decodes and applies the commands that cancel and reschedule published events.

func encodeCancel(c *timeline.Cancel) (p parts) {
	p.partition(c.Partition)
	p.body = codec.AppendList(nil, c.Events, timeline.AppendRef)
	// Trailing zero fields are omitted. Nodes cannot decode First below level 4, Force below
	// timeline.WorkflowLevel, or Exact below CronosLevel.
	if c.First != 0 || c.Force || c.Exact {
		p.body = codec.AppendNumbers(p.body, uint64(c.First))
	}
	if c.Force || c.Exact {
		p.body = codec.AppendBool(p.body, c.Force)
	}
	if c.Exact {
		p.body = codec.AppendBool(p.body, true)
	}
	return p
}

func decodeCancel(d bodyDecoder) (*timeline.Cancel, error) {
	c := &timeline.Cancel{Partition: d.partition(), Events: codec.Make[timeline.Ref](&d.Reader, 3)}
	for i := range c.Events {
		timeline.ReadRef(&d.Reader, &c.Events[i])
	}
	if d.Len() > 0 {
		c.First = d.Uint32()
		if c.First == 0 && d.Len() == 0 {
			d.Fail("the optional index of the first event must not be 0 when it is the last field")
		}
	}
	if d.Len() > 0 {
		c.Force = d.Bool()
		if !c.Force && d.Len() == 0 {
			d.Fail("the optional flag of a forced cancel must be set when it is the last field")
		}
	}
	if d.Len() > 0 {
		c.Exact = d.Bool()
		if !c.Exact || len(c.Events) != 1 {
			d.Fail("the optional flag of an exact cancel must be set when present, and needs one event")
		}
	}
	return c, d.finish()
}

func applyCancel(a application, c *timeline.Cancel) (res Result, err error) {
	part := timeline.Part{Request: a.Request, First: c.First, Events: uint32(len(c.Events))}
	res.Changes, err = timeline.ChangeOnce(a.view, c.Partition, part, func() ([]timeline.Changed, error) {
		env := a.eventEnv()
		if a.Effects != nil { // The cancel also reaches the events that its own have replaced.
			env = env.ReportingCancels(&a.Effects.Cancelled)
		}
		changes, err := timeline.ApplyCancel(env, c)
		if err == nil && a.Effects != nil {
			a.Effects.Cancelled = append(a.Effects.Cancelled,
				timeline.CancelResults{Partition: c.Partition, Changes: changes})
			a.Effects.Recorded = append(a.Effects.Recorded, c.Partition)
		}
		return changes, err
	})
	return res, err
}

func encodeMove(m *timeline.Move) (p parts) {
	p.partition(m.Partition)
	p.body = timeline.AppendMove(nil, m)
	if m.Exact { // Nodes cannot decode this below CronosLevel.
		p.body = codec.AppendBool(p.body, true)
	}
	return p
}

func decodeMove(d bodyDecoder) (*timeline.Move, error) {
	m := &timeline.Move{Partition: d.partition()}
	timeline.ReadMove(&d.Reader, m)
	if d.Len() > 0 {
		m.Exact = d.Bool()
		if !m.Exact {
			d.Fail("the optional flag of an exact move must be set when present")
		}
	}
	return m, d.finish()
}

func applyMove(a application, m *timeline.Move) (res Result, err error) {
	part := timeline.Part{Request: a.Request, Events: 1}
	res.Changes, err = timeline.ChangeOnce(a.view, m.Partition, part, func() ([]timeline.Changed, error) {
		c, err := timeline.ApplyMove(a.eventEnv(), a.Timestamp, m)
		if err == nil && a.Effects != nil && c.Result == timeline.ResultMoved {
			// Assume that the event has a guard (a delivery condition), instead of checking.
			moved := NewEvents{Partition: m.Partition, Guarded: true}
			moved.add(c.Position.DueMS, a.state.Clock.Millis())
			a.Effects.Published = append(a.Effects.Published, moved)
			// The rescheduled event might have been blocking later events while it waited for its
			// guard to be evaluated. Let the partition resume delivery.
			a.Effects.Released = append(a.Effects.Released, m.Partition)
		}
		return []timeline.Changed{c}, err
	})
	return res, err
}
