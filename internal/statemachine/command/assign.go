package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// AssignLevel is the feature level from which members keep their events when the leader changes.
const AssignLevel = 5

// encodeAssign encodes the assignments in runs that share a group and a partition.
func encodeAssign(c *timeline.Assign) (p parts) {
	for rest := c.List; len(rest) > 0; {
		n := 1
		for n < len(rest) && rest[n].GroupPartition == rest[0].GroupPartition {
			n++
		}
		p.partition(rest[0].Partition)
		p.body = codec.AppendList(binary.AppendUvarint(p.body, uint64(rest[0].Group)), rest[:n],
			func(b []byte, a *timeline.Assignment) []byte {
				return timeline.AppendAssignment(codec.AppendPosition(b, a.Position), a)
			})
		rest = rest[n:]
	}
	return p
}

func decodeAssign(d bodyDecoder) (*timeline.Assign, error) {
	c := &timeline.Assign{}
	for len(d.writes) > 0 && !d.Failed() {
		of := timeline.GroupPartition{Partition: d.partition(), Group: base.GroupID(d.Uvarint())}
		n := d.Count(3)
		if last := len(c.List) - 1; n == 0 || last >= 0 && c.List[last].GroupPartition == of {
			d.Fail("a run of assignments is empty, or continues the previous one")
		}
		for ; n > 0 && !d.Failed(); n-- {
			c.List = append(c.List, timeline.Assignment{GroupPartition: of, Position: d.Position()})
			timeline.ReadAssignment(&d.Reader, &c.List[len(c.List)-1])
		}
	}
	return c, d.finish()
}

func applyAssign(a application, c *timeline.Assign) (Result, error) {
	return Result{}, timeline.ApplyAssign(a.view, c)
}
