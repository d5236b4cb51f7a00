package clienttest

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// group holds the state of a consumer group in the fake server.
type group struct {
	t    *topic
	info *almanacv1.Group // copy-on-write, because responses share it
	// generations holds one generation number per partition. Resetting the group increases the
	// number, which invalidates earlier deliveries.
	generations []uint64
	events      map[*event]*progress
	letters     []*almanacv1.DeadLetter // sorted by partition and number
	numbers     []uint64                // for each partition, the number that its next dead letter will get
	members     int
	deleted     bool
}

// progress is the delivery state of an event in a group.
type progress struct {
	standing almanacv1.EventStanding // acked, retrying or dead; zero in any other state
	holder   *session                // the member to which the event is currently delivered; nil if there is none
	sinceMS  int64                   // when the current holder received the event
	untilMS  int64                   // the ack deadline; 0 until the application receives the event
	attempts uint32                  // number of deliveries
	untaken  uint32                  // deliveries that never reached the application, and so do not count as attempts
	failed   uint32                  // attempt number of the last failed delivery
	failures uint32
	nacks    uint32 // how many of the failures a member has reported
	nextMS   int64  // earliest time of the next delivery
	error    string
	replayed bool
}

// settled reports whether the consumer group has acked the event or moved it to the dead-letter
// queue.
func (p *progress) settled() bool {
	return p.standing == almanacv1.EventStanding_EVENT_STANDING_ACKED ||
		p.standing == almanacv1.EventStanding_EVENT_STANDING_DEAD
}

func (g *group) at(e *event) *progress {
	if g.events[e] == nil {
		g.events[e] = &progress{}
	}
	return g.events[e]
}

// fail records that the last delivery of an event failed. The event is retried after a backoff
// delay, or dead-lettered.
func (g *group) fail(e *event, cause *almanacv1.Nack) almanacv1.AckOutcome {
	p, policy, now := g.at(e), g.info.GetPolicy(), time.Now().UnixMilli()
	p.holder, p.failed = nil, p.attempts
	p.failures++
	pause := policy.GetBackoffMs()
	for n := p.failures; n > 1 && pause < policy.GetBackoffMaxMs(); n-- {
		pause *= 2
	}
	if pause = min(pause, policy.GetBackoffMaxMs()); cause.GetDelayMs() > 0 {
		pause = cause.GetDelayMs()
	}
	if p.nextMS = now + pause; cause.GetError() != "" {
		p.error = strings.ToValidUTF8(cause.GetError()[:min(len(cause.GetError()), 1024)], "")
	}
	switch {
	case cause.GetGiveUp():
		return g.deadLetter(e, almanacv1.DeadReason_DEAD_REASON_GIVEN_UP)
	case p.failures >= policy.GetMaxAttempts():
		return g.deadLetter(e, almanacv1.DeadReason_DEAD_REASON_ATTEMPTS)
	case p.attempts-p.untaken >= policy.GetMaxDeliveries():
		return g.deadLetter(e, almanacv1.DeadReason_DEAD_REASON_DELIVERIES)
	}
	p.standing = almanacv1.EventStanding_EVENT_STANDING_RETRYING
	return almanacv1.AckOutcome_ACK_OUTCOME_RETRYING
}

// deadLetter moves an event to the group's dead-letter queue.
func (g *group) deadLetter(e *event, cause almanacv1.DeadReason) almanacv1.AckOutcome {
	p, partition := g.at(e), e.GetPartition()
	p.holder, p.standing = nil, almanacv1.EventStanding_EVENT_STANDING_DEAD
	g.letters = append(g.letters, &almanacv1.DeadLetter{
		Partition:  partition,
		Number:     g.numbers[partition],
		Event:      e.stored(),
		Deliveries: p.attempts - p.untaken,
		Failures:   p.failures,
		Reason:     cause,
		Error:      p.error,
		DiedMs:     time.Now().UnixMilli(),
	})
	g.numbers[partition]++
	slices.SortStableFunc(g.letters, func(a, b *almanacv1.DeadLetter) int {
		return int(a.GetPartition()) - int(b.GetPartition())
	})
	return almanacv1.AckOutcome_ACK_OUTCOME_DEAD
}

// isDead reports whether the group has finished with an event, and still has its dead letter.
func (g *group) isDead(e *event) bool {
	return g.at(e).settled() && !e.cancelled && slices.ContainsFunc(g.letters, func(l *almanacv1.DeadLetter) bool {
		return l.GetPartition() == e.GetPartition() && proto.Equal(l.GetEvent().GetPosition(), e.GetPosition())
	})
}

// redeliver schedules another delivery of an event that was acked or dead-lettered, and ends the
// backoff of any other event. It ignores cancelled events.
func (g *group) redeliver(e *event) {
	if p := g.at(e); p.settled() && !e.cancelled {
		*p = progress{standing: almanacv1.EventStanding_EVENT_STANDING_RETRYING, replayed: true}
	} else {
		p.nextMS = min(p.nextMS, time.Now().UnixMilli())
	}
}

// startCursor returns the initial cursor for a group with the start setting m. Delivery begins
// after the cursor.
func (t *topic) startCursor(m *almanacv1.GroupStart) (*almanacv1.Position, error) {
	now, at := time.Now().UnixMilli(), m.GetPosition()
	out := &almanacv1.Position{}
	switch {
	case at != nil && m.GetAtMs() != 0 || m.GetRule() != 0 && (at != nil || m.GetAtMs() != 0):
		return nil, invalid("only one of a start rule, a time and a position may be set")
	case m.GetAtMs() < 0 || at.GetDueMs() < 0 || m.GetRule() > almanacv1.StartRule_START_RULE_LATEST:
		return nil, invalid("a group's start time must not be before 1970, and its start rule must be a known one")
	case m.GetRule() == almanacv1.StartRule_START_RULE_LATEST:
		if t.next > 0 {
			out.DueMs, out.Sequence = now, t.next-1
		}
	case at.GetSequence() > 0:
		out.DueMs, out.Sequence = at.GetDueMs(), at.GetSequence()-1
	case at != nil || m.GetAtMs() != 0:
		out.DueMs, out.Sequence = max(at.GetDueMs()+m.GetAtMs(), 1)-1, math.MaxUint64
	}
	if out.DueMs > now {
		return nil, invalid("a group must not start at a time or position in the future")
	}
	return out, nil
}

// begin resets the group's cursor in a partition to the position `behind`. It returns how many
// events the group will skip, and how many it will receive again. If `dry` is true, it only
// computes these counts.
func (g *group) begin(partition uint32, behind *almanacv1.Position, dry bool) *almanacv1.GroupReset {
	out := &almanacv1.GroupReset{Partition: partition, Cursor: behind}
	for _, e := range g.t.due() {
		if e.GetPartition() != partition {
			continue
		}
		over, settled := inOrder(e.GetPosition(), behind) <= 0, g.at(e).settled()
		if over && !settled {
			out.Skipped++
		}
		if !over && settled {
			out.Again++
		}
		fresh := &progress{}
		if over || e.cancelled {
			fresh.standing = almanacv1.EventStanding_EVENT_STANDING_ACKED
		}
		if !dry {
			g.events[e] = fresh
		}
	}
	return out
}

// policy merges `change` into a copy of p and returns the copy. It returns an error if the merged
// policy is invalid.
func policy(p, change *almanacv1.GroupPolicy) (*almanacv1.GroupPolicy, error) {
	p = proto.CloneOf(p)
	proto.Merge(p, change)
	const day = 24 * 3600 * 1000
	for _, f := range []struct {
		name           string
		value, low, up int64
	}{
		{"mode", int64(p.GetMode()), 1, 2}, {"ack_deadline_ms", p.GetAckDeadlineMs(), 100, day},
		{"max_attempts", int64(p.GetMaxAttempts()), 1, 1e6}, {"max_deliveries", int64(p.GetMaxDeliveries()), 1, 1e6},
		{"backoff_ms", p.GetBackoffMs(), 1, 365 * day},
		{"backoff_max_ms", p.GetBackoffMaxMs(), p.GetBackoffMs(), 365 * day},
		{"window", int64(p.GetWindow()), 1, 1e6}, {"retry_limit", int64(p.GetRetryLimit()), 0, 1e6},
		{"dead_retention_ms", p.GetDeadRetentionMs(), 0, 100 * 365 * day},
		{"key_in_flight", int64(p.GetKeyInFlight()), 0, 1e6}, {"max_in_flight", int64(p.GetMaxInFlight()), 0, 1e6},
	} {
		if f.value < f.low || f.value > f.up {
			return nil, invalid(fmt.Sprintf("%s is %d, but must be between %d and %d", f.name, f.value, f.low, f.up))
		}
	}
	if r := p.GetRateEvents(); r != 0 && !(r >= 1000.0/day && r <= 1e9) {
		return nil, invalid(fmt.Sprintf("rate_events is %v, but must be between 1 per day and 1e9 per second", r))
	}
	if p.GetMode() == almanacv1.GroupMode_GROUP_MODE_ORDERED && p.GetKeyInFlight() > 1 {
		return nil, invalid("key_in_flight must not be above 1 for an ordered group")
	}
	return p, nil
}

// newGroup creates a consumer group on topic t.
func (s *Server) newGroup(
	t *topic, name string, start *almanacv1.GroupStart, as *almanacv1.GroupPolicy,
) (*group, error) {
	if err := checkName(name); err != nil {
		return nil, err
	}
	defaults := &almanacv1.GroupPolicy{
		Mode:            almanacv1.GroupMode_GROUP_MODE_SHARED,
		AckDeadlineMs:   new(int64(30_000)),
		MaxAttempts:     new(uint32(5)),
		MaxDeliveries:   new(uint32(20)),
		BackoffMs:       new(int64(1000)),
		BackoffMaxMs:    new(max(300_000, as.GetBackoffMs())),
		Window:          new(uint32(10_000)),
		RetryLimit:      new(uint32(0)),
		Paused:          new(false),
		DeadRetentionMs: new(int64(0)),
	}
	if s.AckTimeout > 0 {
		defaults.AckDeadlineMs = new(s.AckTimeout.Milliseconds())
	}
	p, err := policy(defaults, as)
	if err != nil {
		return nil, err
	}
	behind, err := t.startCursor(start)
	if err != nil {
		return nil, err
	}
	n := t.info.GetPartitions()
	g := &group{
		t: t, info: &almanacv1.Group{Name: name, GroupId: s.newID(), Policy: p}, events: map[*event]*progress{},
		generations: make([]uint64, n), numbers: make([]uint64, n),
	}
	for i := range n {
		g.begin(i, behind, false)
	}
	t.groups[name] = g
	return g, nil
}

// group looks up a consumer group by topic and name. The caller must hold s.mu.
func (s *Server) group(topic, name string) (*group, error) {
	t, err := s.topic(topic)
	if err != nil {
		return nil, err
	}
	if err := checkName(name); err != nil {
		return nil, err
	}
	if g := t.groups[name]; g != nil {
		return g, nil
	}
	return nil, notFound("topic " + topic + " has no group " + name)
}

// groupsServer is the Groups service.
type groupsServer struct {
	almanacv1.UnimplementedGroupsServer
	s *Server
}

// Create implements Groups.
func (x groupsServer) Create(
	_ context.Context, r *almanacv1.GroupsCreateRequest,
) (*almanacv1.GroupsCreateResponse, error) {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	t, err := x.s.topic(r.GetTopic())
	if err != nil {
		return nil, err
	}
	if g := t.groups[r.GetGroup()]; g != nil {
		if r.GetIfNotExists() {
			return &almanacv1.GroupsCreateResponse{Group: g.info}, nil
		}
		return nil, StatusError(codes.AlreadyExists, "already_exists",
			"topic "+r.GetTopic()+" already has a group "+r.GetGroup())
	}
	g, err := x.s.newGroup(t, r.GetGroup(), r.GetStart(), r.GetPolicy())
	if err != nil {
		return nil, err
	}
	return &almanacv1.GroupsCreateResponse{Group: g.info, Created: true}, nil
}

// Alter implements Groups.
func (x groupsServer) Alter(
	_ context.Context, r *almanacv1.GroupsAlterRequest,
) (*almanacv1.GroupsAlterResponse, error) {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	g, err := x.s.group(r.GetTopic(), r.GetGroup())
	if err != nil {
		return nil, err
	}
	p, err := policy(g.info.GetPolicy(), r.GetPolicy())
	if err != nil {
		return nil, err
	}
	if p.GetMode() != g.info.GetPolicy().GetMode() { // a mode change redelivers the events in flight
		for _, e := range g.events {
			e.holder = nil
		}
		for i := range g.generations {
			g.generations[i]++
		}
	}
	g.info = &almanacv1.Group{Name: g.info.GetName(), GroupId: g.info.GetGroupId(), Policy: p}
	g.t.wake()
	return &almanacv1.GroupsAlterResponse{Group: g.info}, nil
}

// List implements Groups.
func (x groupsServer) List(_ context.Context, r *almanacv1.GroupsListRequest) (*almanacv1.GroupsListResponse, error) {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	t, err := x.s.topic(r.GetTopic())
	if err != nil {
		return nil, err
	}
	out := &almanacv1.GroupsListResponse{}
	for _, g := range t.groups {
		out.Groups = append(out.Groups, g.info)
	}
	slices.SortFunc(out.Groups, func(a, b *almanacv1.Group) int { return strings.Compare(a.GetName(), b.GetName()) })
	return out, nil
}

// Describe implements Groups.
func (x groupsServer) Describe(
	_ context.Context, r *almanacv1.GroupsDescribeRequest,
) (*almanacv1.GroupsDescribeResponse, error) {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	g, err := x.s.group(r.GetTopic(), r.GetGroup())
	if err != nil {
		return nil, err
	}
	out := &almanacv1.GroupsDescribeResponse{Group: g.info}
	for i := range g.t.info.GetPartitions() {
		out.Partitions = append(out.Partitions, g.describe(i))
	}
	return out, nil
}

func (g *group) describe(partition uint32) *almanacv1.GroupPartition {
	out := &almanacv1.GroupPartition{
		Partition: partition, Cursor: &almanacv1.Position{}, State: almanacv1.GroupState_GROUP_STATE_RUNNING,
	}
	switch {
	case g.info.GetPolicy().GetPaused():
		out.State = almanacv1.GroupState_GROUP_STATE_PAUSED
	case g.members == 0:
		out.State = almanacv1.GroupState_GROUP_STATE_NO_MEMBERS
	}
	// The cursor advances past events that are acked, dead-lettered or waiting for a retry. The
	// variable `passes` becomes false at the first other event.
	passes := true
	for _, e := range g.t.due() {
		if e.GetPartition() != partition {
			continue
		}
		p := g.at(e)
		if p.holder != nil {
			out.InFlight++
		}
		if p.standing == almanacv1.EventStanding_EVENT_STANDING_RETRYING {
			out.Retrying++
		}
		if !p.settled() {
			if out.Lag++; out.OldestMs == 0 {
				out.OldestMs = e.GetPosition().GetDueMs()
			}
		}
		if passes = passes && p.standing != 0; passes {
			out.Cursor = e.GetPosition()
		}
	}
	for _, l := range g.letters {
		if l.GetPartition() == partition {
			out.Dead++
		}
	}
	return out
}

// Reset implements Groups.
func (x groupsServer) Reset(
	_ context.Context, r *almanacv1.GroupsResetRequest,
) (*almanacv1.GroupsResetResponse, error) {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	g, err := x.s.group(r.GetTopic(), r.GetGroup())
	if err != nil {
		return nil, err
	}
	behind, err := g.t.startCursor(r.GetTo())
	switch {
	case err != nil:
		return nil, err
	case r.GetTo().GetPosition() != nil && r.Partition == nil:
		return nil, invalid("a position requires a partition")
	case r.GetPartition() >= g.t.info.GetPartitions():
		return nil, invalid("the topic has no such partition")
	}
	out := &almanacv1.GroupsResetResponse{}
	for i := range g.t.info.GetPartitions() {
		if r.Partition == nil || r.GetPartition() == i {
			out.Partitions = append(out.Partitions, g.begin(i, behind, r.GetDryRun()))
			if !r.GetDryRun() {
				g.generations[i]++
			}
		}
	}
	g.t.wake()
	return out, nil
}

// Delete implements Groups.
func (x groupsServer) Delete(
	_ context.Context, r *almanacv1.GroupsDeleteRequest,
) (*almanacv1.GroupsDeleteResponse, error) {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	g, err := x.s.group(r.GetTopic(), r.GetGroup())
	if err != nil {
		return nil, err
	}
	g.deleted = true
	delete(g.t.groups, r.GetGroup())
	g.t.wake()
	return &almanacv1.GroupsDeleteResponse{}, nil
}
