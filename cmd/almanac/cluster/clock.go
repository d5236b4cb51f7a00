package cluster

import (
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
)

// clusterTime returns the cluster's time, or the local time if the oracle is unavailable.
func clusterTime(s *almanacv1.StatusResponse, local time.Time) time.Time {
	if s.GetRevision() == 0 {
		return local
	}
	return time.UnixMilli(base.Timestamp(s.GetRevision()).Millis())
}

// clockNote returns a remark if the cluster's time is far from the local time. The nodes cannot
// notice that while their clocks agree.
func clockNote(s *almanacv1.StatusResponse, local time.Time) string {
	lead := clusterTime(s, local).Sub(local)
	if lead.Abs() < time.Minute {
		return ""
	}
	direction := "ahead of"
	if lead < 0 {
		direction = "behind"
	}
	return fmt.Sprintf("the cluster's time is %s %s this machine's clock; check that clock and those of the nodes",
		cli.SpanText(lead.Abs().Round(time.Second)), direction)
}
