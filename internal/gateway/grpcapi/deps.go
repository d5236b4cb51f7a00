package grpcapi

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// The interfaces in this file list the API services' dependencies on the rest of the node. All
// errors that they return are of type *fault.Error.

// Keys is the part of the router that the KV, Transactions and Keyspaces services use.
type Keys interface {
	router.RevisionResolver
	// Keyspace returns the ID of a keyspace by name. An empty name means the default keyspace.
	Keyspace(ctx context.Context, name string) (base.KeyspaceID, error)
	// KeyspaceSince is like Keyspace, but also returns the timestamp at which the keyspace received
	// its name.
	KeyspaceSince(ctx context.Context, name string) (base.KeyspaceID, base.Timestamp, error)
	// KnownKeyspace is like Keyspace, but never blocks. It returns false if the ID is not cached on
	// this node.
	KnownKeyspace(name string) (id base.KeyspaceID, ok bool)
	// KeyspaceName returns the name of a keyspace, or "" if it is not cached on this node.
	KeyspaceName(id base.KeyspaceID) string
	Read(ctx context.Context, req wire.ReadRequest) (wire.ReadReply, error)
	Range(ctx context.Context, ops []mvcc.Op, at base.Timestamp, local bool) ([]mvcc.RangeResult, base.Timestamp, error)
	// Compact discards a keyspace's older history by raising its GC threshold to the timestamp
	// `at`. If `at` is 0, it uses the current timestamp. In both cases, it returns the current
	// timestamp.
	Compact(ctx context.Context, ks base.KeyspaceID, at base.Timestamp) (now base.Timestamp, err error)
	Scan(
		ctx context.Context, span base.Span, o mvcc.RangeOptions, found func(base.Timestamp, []mvcc.KeyValue) error,
	) error
	Txn(ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error)
	// Commit atomically commits a transaction. The argument `u` holds its key writes, and `items`
	// holds its event operations. It fails with fault.Conflict if another writer has changed the
	// read set. It fails with fault.ItemRefused if an event operation is rejected.
	Commit(ctx context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item) (base.Timestamp, error)
	// Reserve reserves keys for a transaction, so that other writers of those keys wait for the
	// transaction. ReleaseReservation ends the reservation.
	Reserve(ctx context.Context, reservation *txn.Reservation) (base.Timestamp, error)
	ReleaseReservation(ctx context.Context, reservation *txn.Reservation) error
	BeginRead(ctx context.Context, timeout time.Duration, req wire.ReadRequest, done func(wire.ReadReply, error)) bool
	BeginTxn(
		ctx context.Context, timeout time.Duration, by base.RequestAttempt, txn *mvcc.Txn,
		done func(*mvcc.TxnResult, base.Timestamp, error),
	) bool
}

// Watches serves the watches of the node.
type Watches interface {
	Prepare(ctx context.Context, r *watch.Request) error
	NewStream(wake func()) *watch.Stream
}

// Events is the subset of events.Gateway that the Events and Transactions services use. The
// function EventsOf wraps a Gateway in this interface.
type Events interface {
	Topics
	TopicsWithGroup(ctx context.Context, name string) ([]catalogue.Topic, error)

	Publish(ctx context.Context, b events.Batch) ([]events.Published, error)
	BeginPublish(ctx context.Context, timeout time.Duration, b events.Batch, done func([]events.Published, error)) bool
	Settle(ctx context.Context, batches []timeline.SettleBatch) ([]timeline.Outcome, error)
	Extend(ctx context.Context, x *wire.Extend) ([]timeline.Outcome, error)
	RangeOf(ctx context.Context, p base.PartitionID) (base.RangeID, error)
	// WithTxnItems converts a transaction's event operations to timeline items. Each item applies
	// to a single partition. It then passes the items, in their original order, to the callback
	// `commit`.
	WithTxnItems(
		ctx context.Context, by base.RequestID, eventItems []events.Op, commit func([]timeline.Item) error,
	) error
	Subscribe(
		ctx context.Context, topic, group string, as events.NewGroup, who subscription.Identity,
	) (subscriber.Subscription, error)
	// Poll is subscription.Receive, for subscriptions that Subscribe has returned.
	Poll(
		ctx context.Context, from []subscriber.Subscription, p subscription.Poll,
	) (_ []subscription.Polled, release func())
}

// Groups manages consumer groups and their dead-letter queues, for the Groups and DeadLetters
// services.
type Groups interface {
	Create(ctx context.Context, topic, name string, as events.NewGroup) (catalogue.Group, error)
	Alter(ctx context.Context, topic, name string, alter func(*catalogue.Group) error) (catalogue.Group, error)
	Delete(ctx context.Context, topic, name string) error
	Reset(
		ctx context.Context, topic, name string, only *base.Partition, to timeline.Start, o events.ResetOptions,
	) ([]timeline.ResetEffect, error)
	List(ctx context.Context, topic string) ([]catalogue.Group, error)
	Describe(ctx context.Context, topic, name string) (catalogue.Group, []events.Progress, error)
	RetryLimit(*timeline.Policy) uint32

	Replay(
		ctx context.Context, topic, name string, from events.Mark, r events.Replay, rate int,
		progress func(done, running uint64, next events.Mark) error,
	) error
	DeadLetters(
		ctx context.Context, s *events.DeadLetterSelection, limit int,
		found func(base.Partition, []timeline.DeadLetter) error,
	) error
	Redrive(ctx context.Context, s *events.DeadLetterSelection, rate int, progress func(done uint64) error) error
	Purge(ctx context.Context, s *events.DeadLetterSelection, progress func(done uint64) error) error
}

// Pusher is the part of push.Pusher that the Groups service uses.
type Pusher interface {
	CheckURL(url string) error
	Await(ctx context.Context, g *catalogue.Group) error
	Status(ctx context.Context, g *catalogue.Group) (wire.PushStatus, error)
}

// Schedules manages recurring schedules, for the Schedules service.
type Schedules interface {
	Change(
		ctx context.Context, id base.RequestID, topic string, c timeline.ChangeSchedule,
	) (timeline.ChangeResult, error)
	Get(ctx context.Context, topic, name string) (timeline.FoundSchedule, error)
	List(ctx context.Context, topic, after string, limit int) (page []timeline.FoundSchedule, next string, err error)
}

// Backups takes and restores backups, for the Backups service.
type Backups interface {
	Begin(ctx context.Context, without []base.Span, done func(*backups.Snapshot, error))
	ExcludedSpans(ctx context.Context, names []string) ([]base.Span, error)
	Explain(ctx context.Context, err error) error
	Catalogue(ctx context.Context, at base.Timestamp) ([]backups.Owner, error)
	MarkLevel(ctx context.Context, at base.Timestamp, owners []backups.Owner) error
	Access(ctx context.Context, at base.Timestamp) (*rbac.Snapshot, error)
	Read(ctx context.Context, node base.NodeID, r base.RangeID, req *wire.BackupRead) (wire.BackupRecords, error)
	End(number uint64, nodes []base.NodeID)
	RecordSuccess(ctx context.Context, at base.Timestamp, intervalMS uint64) error
	LastSuccess(ctx context.Context) (base.Timestamp, error)
	Check(ctx context.Context, t *backups.Target, resumes bool) error
	CheckMemory(ctx context.Context, targets []backups.Target) error
	CreateTarget(ctx context.Context, t *backups.Target, resumes bool) error
	Load(ctx context.Context, t *backups.Target, records []byte, resumes bool) error
	Open(ctx context.Context, targets []backups.Target) error
	Abort(ctx context.Context) ([]backups.Owner, error)
	AwaitsRestore(ctx context.Context) bool
}

// Topics is the part of Events that creates, looks up, changes and deletes topics.
type Topics interface {
	Topic(ctx context.Context, name string) (catalogue.Topic, error)
	// KnownTopic returns a topic by ID, or the zero value if it is not cached on this node.
	KnownTopic(id base.TopicID) catalogue.Topic
	Topics(ctx context.Context) ([]catalogue.Topic, error)
	CreateTopic(ctx context.Context, req wire.CreateTopic) (*wire.PlacementReply, error)
	AlterTopic(ctx context.Context, req wire.AlterTopic) (catalogue.Topic, error)
	DeleteTopic(ctx context.Context, name string) error
}

// Timeline reads, cancels and reschedules events that have already been published.
type Timeline interface {
	Find(ctx context.Context, topic string, ref *events.Ref) (*events.Found, error)
	List(
		ctx context.Context, topic string, only *base.Partition, from events.Mark, l timeline.List,
		found func([]timeline.Listed, events.Mark) error,
	) error
	Replay(
		ctx context.Context, topic string, from events.Mark, r events.Replay,
		found func([]timeline.Listed, events.Mark) error,
	) error
	Follow(
		ctx context.Context, topic string, from events.Mark, r events.Replay,
		found func([]timeline.Listed, events.Mark) error,
	) (events.Mark, error)
	Count(ctx context.Context, topic string, c *timeline.Count) ([]timeline.Step, error)
	ForceCancel(ctx context.Context, id base.RequestID, topic string, refs []events.Ref) ([]events.Changed, error)
	Cancel(ctx context.Context, id base.RequestID, topic string, refs []events.Ref) ([]events.Changed, error)
	CancelWhere(
		ctx context.Context, topic string, from events.Mark, f timeline.Filter, dry bool,
		told func(events.Cancels, events.Mark) error,
	) error
	Move(ctx context.Context, id base.RequestID, topic string, ref *events.Ref, m timeline.Move) (events.Changed, error)
}

// Catalogue is the part of the router that reads cluster metadata from the system range and calls
// the placement service.
type Catalogue interface {
	Ranges(ctx context.Context, in base.Span, limit int64) ([]base.RangeDescriptor, error)
	RangeAt(ctx context.Context, key []byte) (base.RangeDescriptor, error)
	Keyspaces(ctx context.Context) ([]catalogue.Keyspace, error)
	// Successors maps old keyspace IDs to the IDs of the restored keyspaces that replace them. If
	// an event's delivery condition (guard) refers to an old ID, it is evaluated against the
	// restored keyspace.
	Successors(ctx context.Context) (map[base.KeyspaceID]base.KeyspaceID, error)
	CallPlacement(ctx context.Context, req *wire.PlacementRequest) (*wire.PlacementReply, error)
	// SplitAt splits ranges so that a range starts at each of the given keys. The keys must be
	// sorted and must include the keyspace prefix.
	SplitAt(ctx context.Context, keys [][]byte) error
	FreshTimestamp(ctx context.Context) (base.Timestamp, error)
	// Access returns the cluster's current users, roles, tokens and access control settings.
	Access(ctx context.Context) (*rbac.Snapshot, error)
}

// EventsOf adapts an events.Gateway to the Events interface.
func EventsOf(g *events.Gateway) Events { return eventsOf{g} }

type eventsOf struct{ *events.Gateway }

// Poll implements Events.
func (e eventsOf) Poll(
	ctx context.Context, from []subscriber.Subscription, p subscription.Poll,
) ([]subscription.Polled, func()) {
	list := make([]*subscription.Subscription, len(from))
	for i, s := range from {
		list[i] = s.(*subscription.Subscription)
	}
	return subscription.Receive(ctx, list, p)
}

// Subscribe implements Events.
func (e eventsOf) Subscribe(
	ctx context.Context, topic, group string, as events.NewGroup, who subscription.Identity,
) (subscriber.Subscription, error) {
	s, err := e.Gateway.Subscribe(ctx, topic, group, as, who)
	if err != nil {
		return nil, err // returning s would wrap a nil pointer in a non-nil interface
	}
	return s, nil
}
