package grpcapi

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// LastHour implements almanacv1.GroupsServer.
func (s *groupsServer) LastHour(
	ctx context.Context, r *almanacv1.GroupsLastHourRequest,
) (*almanacv1.GroupsLastHourResponse, error) {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return nil, s.status(err)
	}
	reply, err := s.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil {
		return nil, s.status(err)
	}
	hours := make([]*wire.GroupHour, len(reply.Reports))
	var wg sync.WaitGroup
	for i := range reply.Reports {
		if n := &reply.Reports[i]; n.Alive {
			wg.Go(func() {
				hours[i], _ = s.node.GroupHour(ctx, n.Node.Node, &wire.GroupHourRequest{Topic: r.Topic, Group: r.Group})
			})
		}
	}
	wg.Wait()
	return &almanacv1.GroupsLastHourResponse{Minutes: mergeHours(hours)}, nil
}

// mergeHours combines the per-minute statistics of all nodes into one list of 60 minutes. The list
// ends with the most recent minute that all nodes have completed. Nodes that are more than one
// minute behind do not affect where the list ends. A node that did not respond contributes nothing.
func mergeHours(hours []*wire.GroupHour) []*almanacv1.GroupMinute {
	hours = slices.DeleteFunc(hours, func(h *wire.GroupHour) bool { return h == nil || len(h.Minutes) == 0 })
	if len(hours) == 0 {
		return nil
	}
	last := slices.MaxFunc(hours, func(a, b *wire.GroupHour) int { return cmp.Compare(a.Minute, b.Minute) }).Minute
	if slices.ContainsFunc(hours, func(h *wire.GroupHour) bool { return h.Minute == last-1 }) {
		last--
	}
	list := make([]*almanacv1.GroupMinute, 60)
	for i := range list {
		list[i] = &almanacv1.GroupMinute{StartMs: (last - int64(len(list)-1-i)) * time.Minute.Milliseconds()}
	}
	for _, h := range hours {
		for i, m := range h.Minutes {
			late := last - h.Minute + int64(len(h.Minutes)-1-i)
			if late < 0 || late >= int64(len(list)) {
				continue
			}
			to := list[len(list)-1-int(late)]
			to.Delivered += uint64(m.Delivered)
			to.Acked += uint64(m.Acked)
			to.Lag += uint64(m.Lag)
			to.LatenessMs = max(to.LatenessMs, int64(m.LateMS))
		}
	}
	return list
}
