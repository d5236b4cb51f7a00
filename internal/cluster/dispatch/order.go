package dispatch

import (
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Opening returns an OpenGroup command to propose, or nil if none is needed. The command
// invalidates the deliveries that earlier leaders made. Until it has been applied, this leader
// delivers nothing to an ordered group. The caller must report the command's outcome by calling
// Opened.
func (d *Dispatcher) Opening() *timeline.OpenGroup {
	if len(d.toOpen) == 0 {
		return nil
	}
	o := &timeline.OpenGroup{Partitions: d.toOpen}
	d.toOpen = nil
	return o
}

// Opened tells the dispatcher whether an OpenGroup command from Opening was applied. If it was not,
// the next call of Opening includes the same partitions again.
func (d *Dispatcher) Opened(o *timeline.OpenGroup, applied bool) {
	if !applied {
		d.toOpen = append(d.toOpen, o.Partitions...)
		return
	}
	for _, id := range o.Partitions {
		d.opened[id] = true
		if l := d.partitionFor(id.Partition, id.Group); l != nil {
			l.awaitingOpen = false
		}
	}
}

// requireOpen blocks deliveries to an ordered group until an OpenGroup command has been applied.
// That command invalidates the deliveries that earlier leaders made. One such command per leader is
// enough. If a later delivery is lost, the leader invalidates just that delivery, by recording the
// loss in the log.
func (l *partitionDispatcher) requireOpen() {
	id := timeline.GroupPartition{Partition: l.partition, Group: l.group.Group}
	opened, requested := l.parent.opened[id]
	l.awaitingOpen = !opened
	if !requested {
		l.parent.opened[id] = false
		l.parent.toOpen = append(l.parent.toOpen, id)
	}
}
