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

// Surveys computes the backlog of consumer groups in the partitions that this node leads. It caches
// the result for each range until that range applies another entry. It is safe for concurrent use.
type Surveys struct {
	gateway *Gateway

	mu     sync.Mutex
	ranges map[base.RangeID]surveyed
	names  map[groupKey]groupName // names of the groups that Backlogs last returned
}

type surveyed struct {
	timeline.Survey
	topic   base.TopicID
	applied uint64 // lower bound on the range's applied index when the backlog was computed
	at      clock.Mono
}

// groupKey identifies a group. The group ID alone is not unique, because a restored topic keeps the
// IDs of its groups.
type groupKey struct {
	topic base.TopicID
	group base.GroupID
}

type groupName struct{ topic, group string }

// Backlog is the backlog of one named group, or the sum of several groups.
type Backlog struct {
	Topic, Group string // empty for the sum of several groups
	timeline.Backlog
}

// NewSurveys returns a Surveys with an empty cache.
func NewSurveys(g *Gateway) *Surveys { return &Surveys{gateway: g} }

// Readable tests whether this node can read the range, from any of its replicas. It returns the
// error of the test read, or nil.
func (s *Surveys) Readable(ctx context.Context, of *base.RangeDescriptor) error {
	_, err := s.gateway.router.Read(ctx,
		wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: base.PointSpan(of.Span.Start)}}})
	return err
}

const (
	// surveyBudget is the approximate time that one call to Backlogs may spend computing the
	// backlogs of ranges. The next call starts with the ranges that were left out.
	surveyBudget = time.Second
	// nameLookupTimeout limits how long one call to Backlogs waits for the names of groups.
	nameLookupTimeout = 2 * time.Second
)

// Backlogs returns the number of events that are not due yet, and a list of group backlogs. The
// list has up to maxGroups groups, with the largest lag first. It ends with an unnamed entry that
// sums up all other groups, including any whose names could not be looked up.
func (s *Surveys) Backlogs(ctx context.Context, maxGroups int) (pending uint64, groups []Backlog) {
	return s.BacklogsWithDead(ctx, maxGroups, 0)
}

// BacklogsWithDead is like Backlogs, but reserves up to `reserved` of the maxGroups places for the
// groups with blocked keys, and then for those with the newest dead letters. They may have no lag.
func (s *Surveys) BacklogsWithDead(ctx context.Context, maxGroups, reserved int) (pending uint64, groups []Backlog) {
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
		return cmp.Or(cmp.Compare(y.Lag, x.Lag), cmp.Compare(y.LastDeadMS, x.LastDeadMS),
			cmp.Compare(x.id.group, y.id.group), cmp.Compare(x.id.topic, y.id.topic))
	})
	wanted := map[groupKey]bool{}
	dead := slices.DeleteFunc(slices.Clone(list), func(t *total) bool { return t.Dead == 0 })
	slices.SortStableFunc(dead, func(x, y *total) int {
		return cmp.Or(cmp.Compare(y.BlockedKeys, x.BlockedKeys), cmp.Compare(y.LastDeadMS, x.LastDeadMS))
	})
	for _, t := range slices.Concat(dead[:min(reserved, len(dead))], list) {
		if len(wanted) >= maxGroups {
			break
		}
		wanted[t.id] = true
	}
	s.name(ctx, wanted)
	others, seen := Backlog{}, map[groupName]bool{}
	for _, t := range list {
		// A group that was just deleted may have the same name as a new group. Report each name
		// only once.
		if n, ok := s.names[t.id]; ok && !seen[n] {
			seen[n] = true
			groups = append(groups, Backlog{n.topic, n.group, t.Backlog})
		} else {
			others.Add(t.Backlog)
		}
	}
	return pending, append(groups, others)
}

// survey recomputes the cached backlog of each range that has changed, starting with the oldest
// cache entry. The caller must hold s.mu.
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
		// Survey fails if the range was just removed or split. Ignore the error, because the next
		// refresh sees the new ranges.
		if found, err := s.gateway.store.Survey(v.Descriptor.Range); err == nil {
			led[v.Descriptor.Range] = surveyed{found, v.Descriptor.Topic, v.Applied.Index, now()}
		}
	}
	s.ranges = led
}

// name looks up the names of the groups in `wanted`, and evicts all other names from the cache. The
// caller must hold s.mu.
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
