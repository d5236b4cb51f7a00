package client

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Topic is a named event stream.
type Topic struct {
	Name       string
	ID         uint64
	Partitions uint32
	Protocol   string // the replication protocol: "raft" or "chain"
	Replicas   uint32
	Retention  time.Duration // how long events are kept after their due time; 0 means forever
	Ranges     uint32        // number of ranges that hold its partitions
	RangesLeft uint32        // after a change of Protocol, the number of ranges that still use the old protocol
	Bytes      uint64        // approximate size of its events
	Protected  bool          // whether the topic is protected against deletion
	// In restricts the topic's replicas to nodes with this locality label, such as region=eu. Empty
	// means no restriction.
	In string
	// LeadersIn is the locality label of the nodes that are preferred as leaders. It may be empty.
	LeadersIn string

	MaxEventBytes uint64        // limit on payload, headers, message ID and ordering key together; 0 means none
	MaxHorizon    time.Duration // maximum scheduling delay; 0 means that the topic sets no limit
	// DedupWindow is how long the topic ignores further events with an already published message
	// ID. Deduplication always lasts at least until the first event is due.
	DedupWindow time.Duration
	KeyIndex    bool // whether NewEvent.ExpectLast can be used

	RetentionBytes uint64 // size above which the oldest events are deleted; 0 means no limit
	// RetentionHard allows retention to delete events that a consumer group has not finished
	// processing.
	RetentionHard bool
	QuotaBytes    uint64 // size above which publishes are rejected; 0 means no limit
	RateEvents    uint64 // maximum number of events published per second; 0 means no limit
	RateBytes     uint64 // maximum number of bytes published per second; 0 means no limit

	// Pending describes the work that the cluster must still do before a new topic is ready.
	// Requests to the topic may block until then. Only CreateTopic sets it.
	Pending string
}

// TopicOptions are the settings of a new topic. For zero values the cluster uses its defaults.
type TopicOptions struct {
	Partitions uint32
	Protocol   string // the replication protocol: "raft" (the default) or "chain"
	Replicas   uint32
	Retention  time.Duration // how long events are kept after their due time; 0 means forever
	In         string        // keep all replicas on nodes with this locality label, such as region=eu
	LeadersIn  string        // prefer leaders on nodes with this locality label
	// IfNotExists accepts an existing topic, and gives it the settings that are not zero. The call
	// fails if Partitions or KeyIndex would have to change.
	IfNotExists bool

	MaxEventBytes uint64        // limit on payload, headers, message ID and ordering key together
	MaxHorizon    time.Duration // maximum scheduling delay: how far ahead a due time may be
	// DedupWindow is how long after a publish the topic ignores other events with the same message
	// ID. If it is nil, the window is 7 days. Deduplication always lasts at least until the event
	// falls due, even with a window of 0.
	DedupWindow *time.Duration
	// KeyIndex enables an index of ordering keys, which NewEvent.ExpectLast requires. It cannot be
	// changed later.
	KeyIndex bool

	// RetentionBytes limits the total size of events and dead letters. Above the limit, the oldest
	// events are deleted.
	RetentionBytes uint64
	// RetentionHard allows retention to delete events that a consumer group has not finished
	// processing.
	RetentionHard bool
	// QuotaBytes limits the total size of events and dead letters. Above the limit, publishes are
	// rejected.
	QuotaBytes uint64
	RateEvents uint64 // maximum number of events published per second
	RateBytes  uint64 // maximum number of bytes published per second
}

// CreateTopic creates a topic.
func (e *Events) CreateTopic(ctx context.Context, name string, o TopicOptions) (Topic, error) {
	t, created, err := e.createTopic(ctx, name, &o)
	if err != nil || created || !o.IfNotExists {
		return t, err
	}
	if err := o.checkFixed(&t); err != nil {
		return Topic{}, err
	}
	changes := o.changes(&t)
	if proto.Size(changes) == 0 {
		return t, nil
	}
	changes.Name = name
	altered, err := e.AlterTopic(ctx, changes)
	altered.Pending = t.Pending
	return altered, err
}

// checkFixed refuses the settings that an existing topic lacks, and that cannot change.
func (o *TopicOptions) checkFixed(t *Topic) error {
	var difference string
	switch {
	case o.Partitions != 0 && o.Partitions != t.Partitions:
		difference = fmt.Sprintf("with %d partitions instead of %d", t.Partitions, o.Partitions)
	case o.KeyIndex && !t.KeyIndex:
		difference = "without a key index"
	default:
		return nil
	}
	return &Error{
		Reason:  ReasonAlreadyExists,
		Message: fmt.Sprintf("topic %q exists %s, which cannot change", t.Name, difference),
		Remedy:  "state the existing value, or use another name",
	}
}

// changes returns the stated settings that an existing topic lacks.
func (o *TopicOptions) changes(t *Topic) *almanacv1.AlterTopicRequest {
	r := &almanacv1.AlterTopicRequest{
		Protocol:       changed(o.Protocol, t.Protocol),
		Replicas:       changed(o.Replicas, t.Replicas),
		RetentionMs:    changed(wire.Millis(o.Retention), wire.Millis(t.Retention)),
		In:             changed(o.In, t.In),
		LeadersIn:      changed(o.LeadersIn, t.LeadersIn),
		MaxEventBytes:  changed(o.MaxEventBytes, t.MaxEventBytes),
		MaxHorizonMs:   changed(wire.Millis(o.MaxHorizon), wire.Millis(t.MaxHorizon)),
		RetentionBytes: changed(o.RetentionBytes, t.RetentionBytes),
		RetentionHard:  changed(o.RetentionHard, t.RetentionHard),
		QuotaBytes:     changed(o.QuotaBytes, t.QuotaBytes),
		RateEvents:     changed(o.RateEvents, t.RateEvents),
		RateBytes:      changed(o.RateBytes, t.RateBytes),
	}
	if o.DedupWindow != nil && wire.Millis(*o.DedupWindow) != wire.Millis(t.DedupWindow) {
		r.DedupWindowMs = new(wire.Millis(*o.DedupWindow))
	}
	return r
}

// changed returns a setting if it is stated, and differs from the current one.
func changed[T comparable](stated, current T) *T {
	if stated == current {
		return nil
	}
	return unlessZero(stated)
}

// createTopic leaves an existing topic unchanged.
func (e *Events) createTopic(ctx context.Context, name string, o *TopicOptions) (_ Topic, created bool, _ error) {
	request := &almanacv1.CreateTopicRequest{
		Name: name, Partitions: o.Partitions, Protocol: o.Protocol, Replicas: o.Replicas,
		RetentionMs: wire.Millis(o.Retention), IfNotExists: o.IfNotExists, In: o.In, LeadersIn: o.LeadersIn,
		MaxEventBytes: o.MaxEventBytes, MaxHorizonMs: wire.Millis(o.MaxHorizon), KeyIndex: o.KeyIndex,
		RetentionBytes: o.RetentionBytes, RetentionHard: o.RetentionHard,
		QuotaBytes: o.QuotaBytes, RateEvents: o.RateEvents, RateBytes: o.RateBytes,
	}
	if o.DedupWindow != nil {
		request.DedupWindowMs = new(wire.Millis(*o.DedupWindow))
	}
	k := retry.NonIdempotent
	if o.IfNotExists {
		k = retry.Rerunnable
	}
	response := new(almanacv1.CreateTopicResponse)
	err := e.c.pool.Unary(ctx, k, almanacv1.Events_CreateTopic_FullMethodName, request, response)
	if err != nil {
		return Topic{}, false, err
	}
	t := topic(response.GetTopic())
	t.Pending = response.GetPending()
	return t, response.GetCreated(), nil
}

// ListTopics returns all topics, sorted by name.
func (e *Events) ListTopics(ctx context.Context) ([]Topic, error) {
	response := new(almanacv1.ListTopicsResponse)
	err := e.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Events_ListTopics_FullMethodName,
		&almanacv1.ListTopicsRequest{}, response)
	if err != nil {
		return nil, err
	}
	topics := make([]Topic, 0, len(response.GetTopics()))
	for _, t := range response.GetTopics() {
		topics = append(topics, topic(t))
	}
	return topics, nil
}

// DescribeTopic returns one topic.
func (e *Events) DescribeTopic(ctx context.Context, name string) (Topic, error) {
	response := new(almanacv1.DescribeTopicResponse)
	request := &almanacv1.DescribeTopicRequest{Name: name}
	err := e.c.pool.Unary(ctx, retry.Idempotent, almanacv1.Events_DescribeTopic_FullMethodName, request, response)
	if err != nil {
		return Topic{}, err
	}
	return topic(response.GetTopic()), nil
}

// AlterTopic changes the policy of a topic. Only the fields that are set in the request change.
func (e *Events) AlterTopic(ctx context.Context, request *almanacv1.AlterTopicRequest) (Topic, error) {
	response := new(almanacv1.AlterTopicResponse)
	err := e.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Events_AlterTopic_FullMethodName, request, response)
	if err != nil {
		return Topic{}, err
	}
	return topic(response.GetTopic()), nil
}

// DeleteTopic deletes a topic with all its events and groups.
func (e *Events) DeleteTopic(ctx context.Context, name string) error {
	request := &almanacv1.DeleteTopicRequest{Name: name}
	return e.c.pool.Unary(ctx, retry.NonIdempotent, almanacv1.Events_DeleteTopic_FullMethodName, request,
		new(almanacv1.DeleteTopicResponse))
}

func topic(t *almanacv1.Topic) Topic {
	return Topic{
		Name:           t.GetName(),
		ID:             t.GetTopicId(),
		Partitions:     t.GetPartitions(),
		Protocol:       t.GetProtocol(),
		Replicas:       t.GetReplicas(),
		Retention:      wire.Duration(t.GetRetentionMs()),
		Ranges:         t.GetRanges(),
		RangesLeft:     t.GetRangesLeft(),
		Bytes:          t.GetBytes(),
		In:             t.GetIn(),
		LeadersIn:      t.GetLeadersIn(),
		MaxEventBytes:  t.GetMaxEventBytes(),
		MaxHorizon:     wire.Duration(t.GetMaxHorizonMs()),
		DedupWindow:    wire.Duration(t.GetDedupWindowMs()),
		KeyIndex:       t.GetKeyIndex(),
		Protected:      t.GetProtected(),
		RetentionBytes: t.GetRetentionBytes(),
		RetentionHard:  t.GetRetentionHard(),
		QuotaBytes:     t.GetQuotaBytes(),
		RateEvents:     t.GetRateEvents(),
		RateBytes:      t.GetRateBytes(),
	}
}
