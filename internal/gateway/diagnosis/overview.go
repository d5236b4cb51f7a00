package diagnosis

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// minOverviewTTL is the minimum time for which an overview is cached.
	minOverviewTTL = time.Second
	// MaxOverviewGroups is the maximum number of consumer groups that the cluster overview lists.
	MaxOverviewGroups = 20
	// MaxOverviewTopics is the maximum number of topics that the cluster overview lists.
	MaxOverviewTopics = 8
	// MaxOverviewNodes is the maximum number of nodes that the cluster overview lists.
	MaxOverviewNodes = 200
	// MaxOverviewProblems is the maximum number of problems that the cluster overview lists.
	MaxOverviewProblems = 200
	// maxConcurrentQueries limits how many consumer groups are queried in parallel.
	maxConcurrentQueries = 8
	// These factors limit how much time a large cluster spends on monitoring. The longer a result
	// takes to compute, the longer it is cached. An overview that took time T to compute is cached
	// for surveyTTLFactor × T. Event counts that took time T are cached for countsTTLFactor × T.
	surveyTTLFactor = 4
	countsTTLFactor = 30
	// A computation also takes long if a node stalls. These limits keep its result from outlasting
	// the stall by minutes.
	maxOverviewTTL = 4 * time.Second
	maxCountsTTL   = 30 * time.Second
	// defaultCountsWait is how long an overview waits for event counts. Counts that take longer
	// appear in a later overview.
	defaultCountsWait = 200 * time.Millisecond
	// countsTimeout limits the time spent counting events for an overview.
	countsTimeout = 20 * time.Second
)

// overviewCache caches the most recent cluster overview, so that all callers can share it.
type overviewCache struct {
	mu    sync.Mutex
	last  *almanacv1.OverviewResponse
	until time.Time // when the cached overview expires

	// stats has the latest statistics of each node. They are kept so that the charts can still show
	// a node's past activity after the node goes down.
	stats  map[base.NodeID]*wire.Stats
	counts counts
	// nextCounts receives the new event counts when background counting finishes. It is nil if no
	// counting is in progress.
	nextCounts chan counts
}

// counts caches the event counts of a list of topics.
type counts struct {
	until  time.Time // when the counts expire
	topics []string
	each   []*topicCounts
}

// topicCounts has the event counts of one topic.
type topicCounts struct {
	all          timeline.Step   // all pending events
	hours        [24]uint64      // pending events per hour, starting with the current hour
	due, pending []timeline.Step // events per minute: `due` for the past hour, `pending` for the next hour
	nextMS       int64           // due time of the next event; 0 if there is none
	failed       error           // why counting failed; the other fields are then incomplete
}

// Overview returns the data of the dashboard. Concurrent and frequent callers share one result.
func (s *Inspector) Overview(ctx context.Context) *almanacv1.OverviewResponse {
	o := &s.overviews
	o.mu.Lock()
	defer o.mu.Unlock()
	if !s.Now().Before(o.until) {
		// Other callers share the result, so this caller's cancellation must not abort the work.
		ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		defer context.AfterFunc(s.Stopping, cancel)()
		ttl := time.Duration(0)
		o.last, ttl = s.overview(ctx, o)
		o.until = s.Now().Add(max(ttl, minOverviewTTL))
	}
	return o.last
}

// overview builds a cluster overview. The second result is the minimum time for which the overview
// should be cached. The caller must hold o.mu.
func (s *Inspector) overview(ctx context.Context, o *overviewCache) (*almanacv1.OverviewResponse, time.Duration) {
	begun := s.Now()
	state := s.inspect(ctx)
	status, problems, found := state.status, state.problems, state.found
	ttl := min(surveyTTLFactor*s.Now().Sub(begun), maxOverviewTTL)
	resp := &almanacv1.OverviewResponse{MadeMs: s.Node.OracleTime(), Status: status}
	for i := range apimsg.First(problems, MaxOverviewProblems) {
		p := &almanacv1.Problem{Text: problems[i].Text}
		for _, n := range problems[i].Nodes {
			p.NodeIds = append(p.NodeIds, uint64(n))
		}
		for _, r := range problems[i].Ranges {
			p.RangeIds = append(p.RangeIds, uint64(r))
		}
		resp.Problems = append(resp.Problems, p)
	}
	status.Problems = apimsg.First(status.Problems, MaxOverviewProblems)
	if more := len(problems) - len(resp.Problems); more > 0 {
		resp.Problems = append(resp.Problems, &almanacv1.Problem{
			Text: fmt.Sprintf("there are %d more problems; almanac cluster status lists them", more),
		})
	}
	if found == nil {
		resp.Missing = append(resp.Missing,
			"nodes, groups, topics and charts are unavailable, because the catalogue cannot be read")
		return resp, 0
	}
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	resp.Groups, resp.Problems = state.groups, append(resp.Problems, state.groupProblems()...)
	resp.FailingGroups = failingGroups(state.lags)
	o.addNodes(state, resp)
	if err := s.countTopics(ctx, o, found, state.lags, resp); err != nil {
		resp.Missing = append(resp.Missing, "topics are unavailable: "+withRemedy(err))
	}
	return resp, ttl
}

// withRemedy returns an error's message, followed by its advice on fixing the problem, if it has
// any.
func withRemedy(err error) string {
	if f := apimsg.AsFault(err); f.Remedy != "" {
		return f.Error() + "; " + f.Remedy
	}
	return err.Error()
}

// groupName identifies a consumer group by its topic and name.
type groupName struct{ topic, group string }

// inspectGroups fetches the statistics of all live nodes, and finds the consumer groups that lag
// the most.
func (s *Inspector) inspectGroups(ctx context.Context, state *inspection) {
	nodes := state.found.Nodes
	state.stats, state.failed = make([]*wire.Stats, len(nodes)), make([]error, len(nodes))
	var wg sync.WaitGroup
	for i := range nodes {
		if !nodes[i].Alive {
			continue
		}
		wg.Go(func() {
			if f, err := s.Node.Stats(ctx, nodes[i].Node.Node); err != nil {
				state.failed[i] = err
			} else {
				state.stats[i] = f
			}
		})
	}
	wg.Wait()
	state.lags = make(map[groupName]timeline.Backlog)
	for _, f := range state.stats {
		if f == nil {
			continue
		}
		for _, g := range f.Groups {
			if g.Group != "" {
				sum := state.lags[groupName{g.Topic, g.Group}]
				sum.Add(timeline.Backlog{
					Lag: g.Lag, Retrying: g.Retrying, Dead: g.Dead, OldestMS: g.OldestMS, LastDeadMS: g.LastDeadMS,
					ReadyMS:  cmp.Or(g.ReadyMS, g.OldestMS),
					Unfailed: g.Unfailed, BlockedKeys: g.BlockedKeys,
				})
				state.lags[groupName{g.Topic, g.Group}] = sum
			}
		}
	}
	state.groups = s.mostLagging(ctx, state.lags)
}

// addNodes adds a summary of each node, and the metric charts, to the overview in resp. The caller
// must hold o.mu.
func (o *overviewCache) addNodes(state *inspection, resp *almanacv1.OverviewResponse) {
	found, responses, failed := state.found, state.stats, state.failed
	known, end := make(map[base.NodeID]*wire.Stats), int64(0)
	var unresponsive []base.NodeID
	var lastErr error // the most recent error from querying a node
	for i := range found.Nodes {
		id, n := found.Nodes[i].Node.Node, &almanacv1.NodeOverview{Node: apimsg.Node(&found.Nodes[i])}
		resp.Nodes = append(resp.Nodes, n)
		f := responses[i]
		if failed[i] != nil {
			unresponsive, lastErr = append(unresponsive, id), failed[i]
		}
		if f == nil {
			if old := o.stats[id]; old != nil {
				known[id] = old
			}
			continue
		}
		known[id], end, n.Now = f, max(end, f.Step), latest(f)
		for _, g := range f.Groups {
			n.Waiting += g.Lag
		}
	}
	if lastErr != nil {
		resp.Missing = append(resp.Missing,
			enumerate("node", "has", "have", unresponsive)+" not returned statistics: "+withRemedy(lastErr))
	}
	byID := func(a, b *almanacv1.NodeOverview) int { return cmp.Compare(a.Node.NodeId, b.Node.NodeId) }
	slices.SortFunc(resp.Nodes, byID)
	if len(resp.Nodes) > MaxOverviewNodes {
		unresponsive := slices.DeleteFunc(slices.Clone(resp.Nodes), func(n *almanacv1.NodeOverview) bool {
			return n.Node.Alive
		})
		others := slices.DeleteFunc(resp.Nodes, func(n *almanacv1.NodeOverview) bool { return !n.Node.Alive })
		resp.Nodes = append(unresponsive, others...)[:MaxOverviewNodes]
		slices.SortFunc(resp.Nodes, byID)
	}
	o.stats, resp.Series = known, charts(known, end)
}

func groupOverview(name groupName, b timeline.Backlog) *almanacv1.GroupOverview {
	return &almanacv1.GroupOverview{
		Topic: name.topic, Group: name.group, Lag: b.Lag, OldestMs: b.OldestMS, Retrying: b.Retrying, Dead: b.Dead,
		LastDeadMs: b.LastDeadMS, ReadySinceMs: b.ReadyMS, Failed: b.Retrying - b.Unfailed,
	}
}

// failingGroups returns at most MaxOverviewGroups groups that have dead letters or failed jobs. The
// group with the newest dead letter comes first.
func failingGroups(lags map[groupName]timeline.Backlog) (groups []*almanacv1.GroupOverview) {
	for name, b := range lags {
		if b.Dead > 0 || b.Retrying > b.Unfailed {
			groups = append(groups, groupOverview(name, b))
		}
	}
	slices.SortFunc(groups, func(a, b *almanacv1.GroupOverview) int {
		return cmp.Or(cmp.Compare(b.LastDeadMs, a.LastDeadMs), cmp.Compare(b.Failed, a.Failed),
			cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Group, b.Group))
	})
	return groups[:min(MaxOverviewGroups, len(groups))]
}

// mostLagging returns the consumer groups that are furthest behind, with their states. It returns
// at most MaxOverviewGroups groups, and omits those without a backlog. The group with the job that
// has been ready longest comes first.
func (s *Inspector) mostLagging(
	ctx context.Context, lags map[groupName]timeline.Backlog,
) (groups []*almanacv1.GroupOverview) {
	for name, b := range lags {
		if b.Lag > 0 {
			groups = append(groups, groupOverview(name, b))
		}
	}
	slices.SortFunc(groups, func(a, b *almanacv1.GroupOverview) int {
		return cmp.Or(cmp.Compare(a.ReadySinceMs, b.ReadySinceMs),
			cmp.Compare(a.Topic, b.Topic), cmp.Compare(a.Group, b.Group))
	})
	groups = groups[:min(MaxOverviewGroups, len(groups))]
	var queries errgroup.Group
	queries.SetLimit(maxConcurrentQueries)
	for _, g := range groups {
		queries.Go(func() error {
			// If the query fails, the group's state stays unspecified.
			if _, parts, err := s.Groups.Describe(ctx, g.Topic, g.Group); err == nil {
				for _, state := range apimsg.GroupStates(parts) {
					g.State = worse(g.State, state)
				}
			}
			return nil
		})
	}
	_ = queries.Wait()
	return groups
}

// groupProblems returns a problem for each consumer group in state.groups that has a backlog but is
// making no progress, and for each group with blocked keys.
func (state *inspection) groupProblems() (problems []*almanacv1.Problem) {
	for _, g := range state.groups {
		if reason := stallReasons[g.State]; reason != "" {
			problems = append(problems, &almanacv1.Problem{
				Text: fmt.Sprintf("group %s of topic %s %s", g.Group, g.Topic, reason), Topic: g.Topic, Group: g.Group,
			})
		}
	}
	// Only the groups with the largest lag were checked for stalls. If those groups stay stalled,
	// they remain at the top of the list, and other stalled groups are never checked. Tell the user
	// how many groups have a backlog but were not checked.
	unchecked := -len(state.groups)
	for _, b := range state.lags {
		if b.Lag > 0 {
			unchecked++
		}
	}
	if len(problems) > 0 && unchecked > 0 {
		problems = append(problems, &almanacv1.Problem{Text: fmt.Sprintf(
			"of the groups that have a backlog, %d more were not checked; almanac group describe shows the "+
				"state of each", unchecked)})
	}
	return append(problems, blockedKeyProblems(state.lags)...)
}

// stallReasons has a description for each state in which a consumer group makes no progress.
var stallReasons = map[almanacv1.GroupState]string{
	almanacv1.GroupState_GROUP_STATE_PAUSED: "is paused",
	almanacv1.GroupState_GROUP_STATE_RETRY_FULL: "receives no new events, because its retry list is full of " +
		"failed events",
	almanacv1.GroupState_GROUP_STATE_WINDOW_FULL: "receives no new events, because an old unacked event has caused " +
		"its ack window to fill up",
	almanacv1.GroupState_GROUP_STATE_MEMORY: "receives no new events, because a node has reached its memory " +
		"limit for unacked events",
	almanacv1.GroupState_GROUP_STATE_NO_MEMBERS: "has no subscriber",
}

// worse returns the more severe of two group states.
func worse(a, b almanacv1.GroupState) almanacv1.GroupState {
	order := []almanacv1.GroupState{
		almanacv1.GroupState_GROUP_STATE_UNSPECIFIED, almanacv1.GroupState_GROUP_STATE_RUNNING,
		almanacv1.GroupState_GROUP_STATE_KEY_LIMITED, almanacv1.GroupState_GROUP_STATE_IN_FLIGHT_LIMITED,
		almanacv1.GroupState_GROUP_STATE_RATE_LIMITED, almanacv1.GroupState_GROUP_STATE_NO_MEMBERS,
		almanacv1.GroupState_GROUP_STATE_MEMORY, almanacv1.GroupState_GROUP_STATE_WINDOW_FULL,
		almanacv1.GroupState_GROUP_STATE_RETRY_FULL,
		almanacv1.GroupState_GROUP_STATE_PAUSED,
	}
	return order[max(slices.Index(order, a), slices.Index(order, b))]
}

// countTopics adds the event counts of up to MaxOverviewTopics topics to the overview. It prefers
// topics with a problem, and then the largest topics. If the cached counts have expired or are for
// other topics, it starts a new count in the background.
func (s *Inspector) countTopics(
	ctx context.Context, o *overviewCache, found *Survey, lags map[groupName]timeline.Backlog,
	resp *almanacv1.OverviewResponse,
) error {
	all, err := s.Topics.Topics(ctx)
	if err != nil {
		return err
	}
	resp.TopicsTotal = uint32(len(all))
	quiet := func(t *catalogue.Topic) int { // sort key: 0 for a topic with problems, 1 for a healthy topic
		if slices.ContainsFunc(resp.Problems, func(p *almanacv1.Problem) bool { return p.Topic == t.Name }) {
			return 0
		}
		return 1
	}
	slices.SortFunc(all, func(a, b catalogue.Topic) int {
		return cmp.Or(quiet(&a)-quiet(&b), cmp.Compare(found.Of(0, b.ID).Bytes, found.Of(0, a.ID).Bytes),
			cmp.Compare(a.Name, b.Name))
	})
	var names []string
	for _, t := range all[:min(MaxOverviewTopics, len(all))] {
		names = append(names, t.Name)
	}
	if o.nextCounts == nil && (!s.Now().Before(o.counts.until) || !slices.Equal(names, o.counts.topics)) {
		coming := make(chan counts, 1)
		o.nextCounts = coming
		go func() { coming <- s.countEach(names) }()
	}
	if o.nextCounts != nil {
		select {
		case o.counts = <-o.nextCounts:
			o.nextCounts = nil
		case <-time.After(cmp.Or(s.CountsWait, defaultCountsWait)):
		}
	}
	var due, pending []timeline.Step
	for _, name := range names {
		c := &topicCounts{failed: fault.New(fault.Unavailable, "its events are being counted")}
		if i := slices.Index(o.counts.topics, name); i >= 0 {
			c = o.counts.each[i]
		}
		if fault.KindOf(c.failed) == fault.NotFound { // the topic has been deleted since it was listed
			continue
		}
		if c.failed != nil {
			resp.Missing = append(resp.Missing,
				fmt.Sprintf("the event count of topic %s is missing: %s", name, withRemedy(c.failed)))
		}
		t := &almanacv1.TopicOverview{
			Name: name, Pending: apimsg.EventCount(&c.all), Hours: c.hours[:], NextDueMs: c.nextMS,
		}
		if c.failed != nil {
			t.Pending.Estimated = true // The dashboard shows an estimate of zero as unknown.
		}
		var sum timeline.Backlog
		for name, b := range lags {
			if name.topic == t.Name {
				sum.Add(b)
			}
		}
		t.Waiting, t.OldestMs, t.Dead = sum.Lag, sum.OldestMS, sum.Dead
		t.ReadySinceMs = sum.ReadyMS
		resp.Topics = append(resp.Topics, t)
		due, pending = append(due, c.due...), append(pending, c.pending...)
	}
	minute := func(ms int64) int64 { return ms }
	for _, step := range timeline.Join(due, minute) {
		resp.Due = append(resp.Due, apimsg.EventCount(&step))
	}
	for _, step := range timeline.Join(pending, minute) {
		resp.Pending = append(resp.Pending, apimsg.EventCount(&step))
	}
	return nil
}

// countEach counts the events of several topics in parallel, so that a failing topic does not delay
// the others.
func (s *Inspector) countEach(topics []string) counts {
	ctx, cancel := context.WithTimeout(s.Stopping, countsTimeout)
	defer cancel()
	begun, all := s.Now(), counts{topics: topics, each: make([]*topicCounts, len(topics))}
	var wg sync.WaitGroup
	for i, name := range topics {
		all.each[i] = &topicCounts{}
		wg.Go(func() { all.each[i].failed = s.countTopic(ctx, name, all.each[i]) })
	}
	wg.Wait()
	if !slices.ContainsFunc(all.each, func(c *topicCounts) bool { return c.failed != nil }) {
		all.until = s.Now().Add(min(countsTTLFactor*s.Now().Sub(begun), maxCountsTTL))
	}
	return all
}

func (s *Inspector) countTopic(ctx context.Context, topic string, c *topicCounts) error {
	const minute, hour = int64(time.Minute / time.Millisecond), int64(time.Hour / time.Millisecond)
	now := s.Node.OracleTime()
	first := now - now%hour
	var all, hours []timeline.Step
	for _, query := range []struct {
		to *[]timeline.Step
		timeline.Count
	}{
		{&all, timeline.Count{Filter: timeline.Filter{States: timeline.Pending}}},
		{&hours, timeline.Count{
			Filter: timeline.Filter{States: timeline.Pending, ToMS: first + 24*hour}, StepMS: hour,
		}},
		{&c.due, timeline.Count{
			Filter:   timeline.Filter{States: timeline.Due | timeline.Cancelled, FromMS: max(1, now-hour)},
			StepMS:   minute,
			Outcomes: true,
		}},
		{&c.pending, timeline.Count{
			Filter: timeline.Filter{States: timeline.Pending, ToMS: now + hour}, StepMS: minute,
		}},
	} {
		var err error
		if *query.to, err = s.Timeline.Count(ctx, topic, &query.Count); err != nil {
			return err
		}
	}
	if len(all) > 0 {
		c.all = all[0]
	}
	for _, h := range hours {
		c.hours[max(0, (h.FromMS-first)/hour)] += h.Events
	}
	next := timeline.List{Filter: timeline.Filter{States: timeline.Pending}, Events: 1, Bare: true}
	return s.Timeline.List(ctx, topic, nil, events.Mark{}, next, func(list []timeline.Listed, _ events.Mark) error {
		for i := range list {
			c.nextMS = list[i].Event.Position.DueMS
		}
		return nil
	})
}
