package clienttest

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"hash/fnv"
	"math"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// event is a published event, as the fake server stores it.
type event struct {
	*almanacv1.Delivery                     // the event's data; fields that differ between deliveries are left unset
	handle              *almanacv1.Position // the position at which the event was first published
	// freeMS is when the event's message ID can be used again. If the event is not due by then, the
	// ID stays reserved until the event is due.
	freeMS    int64
	cancelled bool
	gone      bool // the event was cancelled or replaced before it was due
	onlyIf    *almanacv1.Guard
	decided   uint64 // the revision at which the delivery condition onlyIf was evaluated
	skipped   bool   // the event is not delivered, because its condition onlyIf was false
}

// messageID is the deduplication key of an event: its partition and its message ID.
type messageID struct {
	partition uint32
	id        string
}

// inOrder compares two positions by due time, and then by sequence number.
func inOrder(a, b *almanacv1.Position) int {
	return cmp.Or(cmp.Compare(a.GetDueMs(), b.GetDueMs()), cmp.Compare(a.GetSequence(), b.GetSequence()))
}

// search returns the index of the event at position p, and whether that event exists. If it does
// not, the index is the insertion point.
func (t *topic) search(p *almanacv1.Position) (int, bool) {
	return slices.BinarySearchFunc(t.events, p, func(e *event, p *almanacv1.Position) int {
		return inOrder(e.GetPosition(), p)
	})
}

func (t *topic) insert(e *event) {
	i, _ := t.search(e.GetPosition())
	t.events = slices.Insert(t.events, i, e)
}

func (t *topic) remove(e *event) {
	t.events = slices.DeleteFunc(t.events, func(other *event) bool { return other == e })
}

// due returns the events that are due.
func (t *topic) due() []*event {
	i, _ := t.search(&almanacv1.Position{DueMs: time.Now().UnixMilli() + 1})
	return t.events[:i]
}

// Publish implements Events.
func (s *Server) Publish(_ context.Context, r *almanacv1.PublishRequest) (*almanacv1.PublishResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(r.GetTopic())
	if err != nil {
		return nil, err
	}
	out := &almanacv1.PublishResponse{}
	if r.GetAtomic() {
		if err := t.checkSinglePartition(r); err != nil {
			return nil, err
		}
		// Validate a request only on its first attempt. A retry would conflict with the events that
		// the first attempt published.
		out.Results = once(s, r.GetRequestId(), len(r.GetEvents()), func() []*almanacv1.Published {
			return t.checkAtomic(r)
		})
		if out.Results != nil {
			return out, nil
		}
	}
	for i, e := range r.GetEvents() {
		var p *almanacv1.Published
		if s.Faults.Publish != nil {
			p = s.Faults.Publish(e)
		}
		if p == nil {
			p = once(s, r.GetRequestId(), i, func() *almanacv1.Published {
				return t.publish(e, r.GetPartition(), !r.GetAtomic())
			})
		}
		out.Results = append(out.Results, p)
	}
	t.wake()
	return out, nil
}

// checkSinglePartition rejects an atomic request whose events belong to several partitions.
func (t *topic) checkSinglePartition(r *almanacv1.PublishRequest) error {
	for _, e := range r.GetEvents() {
		if t.partitionOf(e, r.GetPartition()) != t.partitionOf(r.GetEvents()[0], r.GetPartition()) {
			return invalid("the events of an atomic request must belong to one partition")
		}
	}
	return nil
}

// checkAtomic returns nil if all events of an atomic request can be published. Otherwise it returns
// the results to send, which reject every event.
func (t *topic) checkAtomic(r *almanacv1.PublishRequest) (results []*almanacv1.Published) {
	for i, e := range r.GetEvents() {
		bad := t.check(e, t.partitionOf(e, r.GetPartition()), true)
		if bad.GetError() == nil {
			continue
		}
		cause := Error(codes.Code(bad.GetError().GetCode()), bad.GetError().GetDetail().GetReason(),
			"this event was not published, because another event of the same atomic request was rejected")
		for range r.GetEvents() {
			results = append(results, rejected(cause))
		}
		results[i] = bad
		return results
	}
	return nil
}

func rejected(cause *almanacv1.Error) *almanacv1.Published {
	return &almanacv1.Published{Outcome: almanacv1.PublishOutcome_PUBLISH_OUTCOME_REFUSED, Error: cause}
}

// check returns nil if an event can be published. Otherwise it returns the result that explains why
// not. It checks the event's expect_last field only if the argument `expects` is true.
func (t *topic) check(e *almanacv1.NewEvent, partition uint32, expects bool) *almanacv1.Published {
	if cause := t.validate(e); cause != nil {
		return rejected(cause)
	}
	taken := t.byMessageID(partition, e.GetMessageId())
	if taken != nil && !taken.cancelled && !e.GetReplace() {
		return publishResult(taken, almanacv1.PublishOutcome_PUBLISH_OUTCOME_DUPLICATE)
	}
	if cause := t.overQuota(e, partition); cause != nil {
		return rejected(cause)
	}
	if last := t.lastOf(partition, e.GetOrderingKey()); expects && e.ExpectLast != nil && e.GetExpectLast() != last {
		return &almanacv1.Published{
			Outcome: almanacv1.PublishOutcome_PUBLISH_OUTCOME_CONFLICT, LastSequence: last,
			Error: Error(codes.FailedPrecondition, "conflict",
				"the last event of the ordering key does not match expect_last"),
		}
	}
	return nil
}

func (t *topic) publish(e *almanacv1.NewEvent, partition uint32, expects bool) *almanacv1.Published {
	partition = t.partitionOf(e, partition)
	no := t.check(e, partition, expects)
	if no.GetOutcome() != almanacv1.PublishOutcome_PUBLISH_OUTCOME_DUPLICATE { // duplicates are not rate-limited
		if cause := t.checkRate(e); cause != nil {
			return rejected(cause)
		}
	}
	if no != nil {
		return no
	}
	now := time.Now().UnixMilli()
	at := &almanacv1.Position{DueMs: max(now, e.GetDueMs(), now+e.GetDelayMs()), Sequence: t.next}
	t.next++
	published := &event{onlyIf: e.GetOnlyIf(), handle: at, freeMS: now + t.info.GetDedupWindowMs(),
		Delivery: &almanacv1.Delivery{
			Partition:   partition,
			Position:    at,
			MessageId:   e.GetMessageId(),
			OrderingKey: e.GetOrderingKey(),
			Headers:     e.GetHeaders(),
			Payload:     e.GetPayload(),
		}}
	outcome := almanacv1.PublishOutcome_PUBLISH_OUTCOME_PUBLISHED
	if old := t.byMessageID(partition, e.GetMessageId()); old != nil &&
		!old.gone && old.GetPosition().GetDueMs() > now {
		outcome, published.handle, old.gone = almanacv1.PublishOutcome_PUBLISH_OUTCOME_REPLACED, old.handle, true
		t.remove(old)
	}
	if t.insert(published); published.onlyIf != nil {
		t.open = append(t.open, published)
	}
	if e.GetMessageId() != "" {
		t.ids[messageID{partition, e.GetMessageId()}] = published
	}
	return publishResult(published, outcome)
}

// byMessageID returns the event with a message ID, or nil if the ID is not in use.
func (t *topic) byMessageID(partition uint32, id string) *event {
	e := t.ids[messageID{partition, id}]
	if e == nil || max(e.freeMS, e.GetPosition().GetDueMs()) <= time.Now().UnixMilli() {
		return nil
	}
	return e
}

// partitionOf returns the partition of an event, or of a reference to an event. It hashes the
// ordering key, or the message ID if there is no ordering key. If both are empty, it uses the
// partition that the client chose.
func (t *topic) partitionOf(e interface {
	GetOrderingKey() []byte
	GetMessageId() string
}, chosen uint32) uint32 {
	key := e.GetOrderingKey()
	if len(key) == 0 {
		key = []byte(e.GetMessageId())
	}
	if len(key) > 0 {
		h := fnv.New64a()
		_, _ = h.Write(key) // it never fails
		return uint32(h.Sum64() % uint64(t.info.GetPartitions()))
	}
	return chosen % t.info.GetPartitions()
}

// lastOf returns the sequence number of the last event that was published with the given ordering
// key, or -1 if there is none.
func (t *topic) lastOf(partition uint32, key []byte) int64 {
	last := int64(-1)
	for _, e := range t.events {
		if e.GetPartition() == partition && bytes.Equal(e.GetOrderingKey(), key) {
			last = max(last, int64(e.GetPosition().GetSequence()))
		}
	}
	return last
}

func publishResult(e *event, outcome almanacv1.PublishOutcome) *almanacv1.Published {
	return &almanacv1.Published{
		Partition: e.GetPartition(), Position: e.GetPosition(), Handle: e.handle, Outcome: outcome,
		Duplicate: outcome == almanacv1.PublishOutcome_PUBLISH_OUTCOME_DUPLICATE,
	}
}

// maxDueAhead is a node's default limit on the scheduling delay.
const maxDueAhead = 100 * 366 * 24 * time.Hour

// checkRate rejects an event that would exceed the topic's rate limits.
func (t *topic) checkRate(e *almanacv1.NewEvent) *almanacv1.Error {
	wait := max(t.passedEvents.wait(t.info.GetRateEvents()), t.passedBytes.wait(t.info.GetRateBytes()))
	if wait > 0 {
		cause := Error(codes.ResourceExhausted, "rate_limited", "the topic's rate limit is exceeded")
		cause.Detail.RetryAfterMs = wait
		return cause
	}
	t.passedEvents.left--
	t.passedBytes.left -= float64(contents(e))
	return nil
}

// validate checks an event against the topic's policy, without considering the topic's other
// events. It returns nil if the event is valid.
func (t *topic) validate(e *almanacv1.NewEvent) *almanacv1.Error {
	size, ahead := contents(e), max(e.GetDueMs()-time.Now().UnixMilli(), e.GetDelayMs())
	problem := ""
	switch {
	case t.info.GetMaxEventBytes() > 0 && size > t.info.GetMaxEventBytes():
		return Error(codes.ResourceExhausted, "too_large",
			fmt.Sprintf("an event of %d bytes is above the topic's limit", size))
	case e.GetDueMs() < 0 || e.GetDelayMs() < 0 || e.GetDelayMs() > 0 && e.GetDueMs() > 0:
		problem = "the due time and the delay must not be negative, and must not both be set"
	case ahead > maxDueAhead.Milliseconds():
		problem = "the due time is more than 100 years ahead"
	case t.info.GetMaxHorizonMs() > 0 && ahead > t.info.GetMaxHorizonMs():
		problem = "the due time is further ahead than the topic's limit"
	case e.GetReplace() && (e.GetMessageId() == "" || e.ExpectLast != nil):
		problem = "an event that sets the field \"replace\" must have a message ID and must not set expect_last"
	case e.ExpectLast != nil && (len(e.GetOrderingKey()) == 0 || !t.info.GetKeyIndex()):
		problem = "expect_last requires an ordering key and a topic with a key index"
	default:
		return checkGuard(e.GetOnlyIf())
	}
	return Error(codes.InvalidArgument, "invalid_argument", problem)
}

// overQuota returns an error if the event would exceed its partition's share of the topic's quota.
func (t *topic) overQuota(e *almanacv1.NewEvent, partition uint32) *almanacv1.Error {
	quota := t.info.GetQuotaBytes()
	if quota == 0 {
		return nil
	}
	used := contents(e)
	for _, other := range t.events {
		if other.GetPartition() == partition {
			used += contents(other)
		}
	}
	for _, g := range t.groups {
		for _, l := range g.letters {
			if l.GetPartition() == partition {
				used += contents(l.GetEvent())
			}
		}
	}
	if used <= max(1, quota/uint64(t.info.GetPartitions())) {
		return nil
	}
	return Error(codes.ResourceExhausted, "quota_exceeded",
		"the partition has used up its share of the topic's quota")
}

// contents returns the size of an event in bytes, as the topic's limits count it.
func contents(e interface {
	GetMessageId() string
	GetOrderingKey() []byte
	GetHeaders() []*almanacv1.Header
	GetPayload() []byte
}) uint64 {
	n := len(e.GetMessageId()) + len(e.GetOrderingKey()) + len(e.GetPayload())
	for _, h := range e.GetHeaders() {
		n += len(h.GetName()) + len(h.GetValue())
	}
	return uint64(n)
}

// bucket is a token bucket for a rate limit. It admits an event whenever the balance is positive,
// so a large event can make the balance negative.
type bucket struct {
	left float64
	at   time.Time
}

// wait refills the token bucket, and returns how many milliseconds the next publish must wait. The
// argument `rate` is the limit per second; 0 means no limit.
func (b *bucket) wait(rate uint64) int64 {
	if rate == 0 {
		return 0
	}
	now, capacity := time.Now(), float64(rate)
	b.left, b.at = min(capacity, b.left+capacity*now.Sub(b.at).Seconds()), now
	if b.left > 0 {
		return 0
	}
	return 1 + int64(math.Ceil(-b.left/capacity*1000))
}
