package wire

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// Permits is a message about the flow limits of a consumer group. The leader of the topic's first
// partition is the coordinator, and the leader of each range is a holder of permits. A holder sends
// a Report, and the coordinator sends a Grant. With neither, the coordinator asks for a report. The
// message may be lost, delayed or duplicated.
type Permits struct {
	Topic       base.TopicID
	Group       base.GroupID
	Partition   base.Partition // the recipient is the leader of this partition
	Coordinator Tenure
	Holder      Tenure
	Report      *PermitReport
	Grant       *PermitGrant
}

// Span returns the key span of the recipient's partition.
func (x *Permits) Span() base.Span {
	return base.PointSpan(keys.Partition(base.PartitionID{Topic: x.Topic, Partition: x.Partition}))
}

// Tenure identifies one period in which a leader is a coordinator or a holder. Of two tenures that
// have a partition in common, the later one is greater.
type Tenure struct {
	SpanEpoch, Term uint64
	Began           uint64 // a reading of the leader's monotonic clock
}

// Compare returns -1, 0 or 1 if t is less than, equal to or greater than o.
func (t Tenure) Compare(o Tenure) int {
	return cmp.Or(cmp.Compare(t.SpanEpoch, o.SpanEpoch), cmp.Compare(t.Term, o.Term), cmp.Compare(t.Began, o.Began))
}

// PermitReport is the state of a holder. Its totals start again with each coordinator.
type PermitReport struct {
	From, To base.Partition // the range has the partitions [From, To)
	At       uint64         // a reading of the holder's monotonic clock, which orders its reports
	Version  uint64         // of the group's policy
	Received uint64         // total number of permits received
	Used     uint64         // total number of deliveries that count against the rate
	Unused   uint32         // permits that the holder may still use
	Untaken  uint32         // deliveries that may still be added to Used
	InFlight uint32
	Wanted   uint32 // number of further permits that the holder could use now
	Active   bool   // the holder has delivered events since its last report
}

// PermitGrant gives permits to a holder. Each permit allows one delivery.
type PermitGrant struct {
	Total       uint64 // total number of permits granted
	ReportAt    uint64 // the At of the holder's latest report, from which the permits' lifetime counts
	Spare       bool   // the holder may keep permits for which it has no events yet
	RateLimited bool   // further permits wait for the rate, not for events in flight
	Version     uint64 // of the coordinator's policy
}
