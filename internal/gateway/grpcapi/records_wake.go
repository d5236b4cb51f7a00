package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// maxAwaitedCalls keeps one parent from taking the memory for the waits of all others.
const maxAwaitedCalls = 16

// wakeAfterChildren acts on the children that a suspension names, if the write has suspended its
// job. The time of a wake reveals the end of a job, so the caller must be allowed to await them.
func (s *recordsServer) wakeAfterChildren(
	ctx context.Context, w *events.RecordWrite, named []*almanacv1.AwaitedChildren,
) {
	if w.Err != nil || w.Outcome != timeline.Retrying {
		return
	}
	var calls []events.Children
	for _, m := range named[:min(len(named), maxAwaitedCalls)] {
		q := &events.RecordQuery{Topic: m.GetTopic(), Group: m.GetGroup()}
		err := completeQuery(q, m.GetEvents())
		if err == nil && s.deliveries.authorizer.May(ctx, rbac.OnTopic(rbac.Track, q.Topic)) {
			calls = append(calls, events.Children{Topic: q.Topic, Group: q.Group, Events: q.Events})
		}
	}
	if len(calls) > 0 {
		s.records.WakeAfterChildren(&w.RecordWrite, calls, s.deliveries.memory)
	}
}
