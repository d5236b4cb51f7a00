package events

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Surveys say what groups still have to do in the partitions that this node leads. They remember
// what they found in each range until the range changes. Safe for concurrent use.
type Surveys struct {
	gateway *Gateway

	mu     sync.Mutex
	ranges map[base.RangeID]surveyed
	names  map[groupKey]groupName // of the groups that Backlogs returned last
}

type surveyed struct {
	timeline.Survey
	topic   base.TopicID
	applied uint64 // index of the range's last entry by then, at least
	at      clock.Mono
}

// groupKey identifies a group. Its id alone does not: a restored topic keeps the ids of its groups.
type groupKey struct {
	topic base.TopicID
	group base.GroupID
}

type groupName struct{ topic, group string }

// Backlog is what a group still has to do.
type Backlog struct {
	Topic, Group string // empty: several groups
	timeline.Backlog
}

// NewSurveys returns some that know nothing yet.
func NewSurveys(g *Gateway) *Surveys { return &Surveys{gateway: g} }

// Readable returns nil if a read of a range succeeds through this node, wherever it is served.
func (s *Surveys) Readable(ctx context.Context, of *base.RangeDescriptor) error {
	_, err := s.gateway.router.Read(ctx,
		wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: base.PointSpan(of.Span.Start)}}})
	return err
}

const (
	// surveyBudget is about how long one call looks at ranges. The next one goes on with those that
	// it did not get to.
	surveyBudget = time.Second
	// nameLookupTimeout bounds how long it waits for the names of groups.
	nameLookupTimeout = 2 * time.Second
)

// Backlogs returns the number of pending events, and the groups with the most lag, that with the
// largest first. All groups beyond most, and those whose names cannot be had now, are summed up in
// the last one, which has no name.
func (s *Surveys) Backlogs(ctx context.Context, maxGroups int) (pending uint64, groups []Backlog) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.survey()
	type total struct {
		id groupKey
		timeline.Backlog
	}
	sums := map[groupKey]*total{}
	for _, r := range s.ranges {
		pending += r.Pending
		for group, one := range r.Groups {
			id := groupKey{r.topic, group}
			if sums[id] == nil {
				sums[id] = &total{id: id}
			}
			sums[id].Add(one)
		}
	}
	list := make([]*total, 0, len(sums))
	for _, t := range sums {
		list = append(list, t)
	}
	slices.SortFunc(list, func(x, y *total) int {
		return cmp.Or(cmp.Compare(y.Lag, x.Lag), cmp.Compare(x.id.group, y.id.group),
			cmp.Compare(x.id.topic, y.id.topic))
	})
	wanted := map[groupKey]bool{}
	for _, t := range list[:min(maxGroups, len(list))] {
		wanted[t.id] = true
	}
	s.name(ctx, wanted)
	others, seen := Backlog{}, map[groupName]bool{}
	for _, t := range list {
		// A group that was just deleted may have the name of a new one.
		if n, ok := s.names[t.id]; ok && !seen[n] {
			seen[n] = true
			groups = append(groups, Backlog{n.topic, n.group, t.Backlog})
		} else {
			others.Add(t.Backlog)
		}
	}
	return pending, append(groups, others)
}

// survey looks at the ranges that have changed, the longest unseen first. s.mu is held.
func (s *Surveys) survey() {
	now := s.gateway.store.Clock().Mono
	until := now().Add(surveyBudget)
	led := map[base.RangeID]surveyed{}
	var changed []*replica.Visible
	for _, v := range s.gateway.store.Replicas() {
		if d := v.Descriptor; v.Serving && d.Topic != 0 {
			known, ok := s.ranges[d.Range]
			led[d.Range] = known
			if !ok || known.applied != v.Applied.Index {
				changed = append(changed, v)
			}
		}
	}
	slices.SortStableFunc(changed, func(x, y *replica.Visible) int {
		return cmp.Compare(led[x.Descriptor.Range].at, led[y.Descriptor.Range].at)
	})
	for _, v := range changed {
		if now() > until {
			break
		}
		// A range that just went away or was split is seen the next time.
		if found, err := s.gateway.store.Survey(v.Descriptor.Range); err == nil {
			led[v.Descriptor.Range] = surveyed{found, v.Descriptor.Topic, v.Applied.Index, now()}
		}
	}
	s.ranges = led
}

// name finds the names of groups and forgets those of all others. s.mu is held.
func (s *Surveys) name(ctx context.Context, wanted map[groupKey]bool) {
	ctx, cancel := context.WithTimeout(ctx, nameLookupTimeout)
	defer cancel()
	names, unknown := map[groupKey]groupName{}, map[base.TopicID]bool{}
	for id := range wanted {
		if n, ok := s.names[id]; ok {
			names[id] = n
		} else {
			unknown[id.topic] = true
		}
	}
	s.names = names
	if len(unknown) == 0 {
		return
	}
	topics, err := router.Records(ctx, s.gateway.router, &catalogue.TopicTable, catalogue.TopicsSpan(), false)
	for _, t := range topics {
		if err != nil || !unknown[t.ID] {
			continue
		}
		var groups []catalogue.Group
		groups, err = router.Records(ctx, s.gateway.router, &catalogue.GroupTable, catalogue.GroupsSpan(t.ID), false)
		for _, g := range groups {
			if id := (groupKey{t.ID, g.ID}); wanted[id] {
				names[id] = groupName{t.Name, g.Name}
			}
		}
	}
}
