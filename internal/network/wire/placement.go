package wire

import (
	"cmp"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// PlacementRequest is the body of MethodPlacement; exactly one field besides Of is set.
type PlacementRequest struct {
	CreateTopic    *CreateTopic
	AlterTopic     *AlterTopic
	TopicReady     *catalogue.Topic // reports that every range of the topic has received the topic's limits
	DeleteTopic    *DeleteTopic
	CreateGroup    *CreateGroup
	SetGroup       *catalogue.Group
	Register       *base.NodeDescriptor
	Split          *Split
	Merge          *Merge
	CreateKeyspace *CreateKeyspace
	AlterKeyspace  *AlterKeyspace
	DeleteKeyspace *DeleteKeyspace
	NodeOrder      *NodeOrder
	Move           *catalogue.Move
	CancelMove     base.RangeID
	Operators      bool
	Settings       bool
	Set            *catalogue.Setting
	Reports        bool
	Survey         bool
	Chains         bool
	// The field Of selects ranges by the keys of their catalogue records. The selection applies to
	// three kinds of request:
	//   - Reports: the reply includes the replicas of the selected ranges.
	//   - Survey: the reply summarizes the selected ranges.
	//   - Chains: the reply lists the selected ranges that use chain replication.
	Of           base.Span
	Chain        base.RangeID // requests the state of the chain-replicated range with this ID
	ChainOrder   *allocator.ChainOrder
	Problems     bool
	Usage        bool // requests the live bytes of all keyspaces
	ChangeAccess *ChangeAccess
	OpenRestored *OpenRestored
	// checks whether the cluster's nodes can satisfy these placement constraints; fails with
	// Invalid if not
	Fits *Place
	// Automatic lists restored range boundaries that may merge automatically.
	Automatic *Boundaries
	// AdvanceTimeMS moves the oracle's time forward to this Unix time, regardless of the clocks.
	AdvanceTimeMS int64
}

// Boundaries lists the logical keys at which ranges start.
type Boundaries struct{ Keys [][]byte }

// Effect reports whether the request changes the cluster, and whether it may be repeated after an
// unknown outcome.
func (x *PlacementRequest) Effect() (writes, idempotent bool) {
	m, v := bindingOf(x)
	f := m.chosen(v)
	if f == nil {
		invariant.Violated("a request to placement must have one field set")
	}
	return !f.reads, f.reads || f.idempotent
}

// checkVerbs rejects an order that the placement service could not interpret.
func (x *PlacementRequest) checkVerbs() error {
	if o := x.NodeOrder; o != nil && (o.Do == 0 || o.Do > RemoveNode) {
		return fault.New(fault.Corrupt, "unknown node operation %d", o.Do)
	}
	if o := x.ChainOrder; o != nil &&
		(o.Do == 0 || o.Do > allocator.ShortenChain || o.Do != allocator.ReorderChain && len(o.Nodes) != 1) {
		return fault.New(fault.Corrupt, "chain operation %d is unknown, or does not take %d nodes", o.Do, len(o.Nodes))
	}
	return nil
}

// PlacementReply is the response to a PlacementRequest.
type PlacementReply struct {
	Usage     []allocator.Usage
	Topic     *catalogue.Topic
	Keyspace  *catalogue.Keyspace
	Created   bool   // the topic or keyspace did not exist before
	Pending   string // if some nodes have not applied a catalogue change yet, a description of that change
	Group     *catalogue.Group
	Halves    [2]base.RangeID // the left and the right range of a split or merge
	Node      base.NodeID
	Nodes     []base.NodeDescriptor
	Reports   []NodeReport
	Survey    *allocator.Survey
	Problems  []Problem // problems that the placement service cannot fix automatically
	Operators []Operator
	Settings  []allocator.Setting // filled in only for a request that lists settings (Settings) or changes one (Set)
	Bootstrap *catalogue.Bootstrap
	Chains    []allocator.ChainState
	Next      []byte // the catalogue key at which the next page of Chains begins; nil on the last page
	Loses     string // if the requested chain change (ChainOrder) loses data, a sentence that describes the loss
}

// Problem describes a condition that needs an administrator's attention.
type Problem struct {
	Text string // describes the problem in one sentence
	// Nodes and Ranges list the node IDs and range IDs that Text mentions.
	Nodes  []base.NodeID
	Ranges []base.RangeID
	// Advice is set if the cluster is healthy all the same.
	Advice bool
}

// CreateTopic asks the placement service to create a topic and its ranges.
type CreateTopic struct {
	Name        string
	Partitions  uint32
	Protocol    base.Protocol // 0 means Raft
	Replicas    int           // replication factor; 0 means the default
	IfNotExists bool
	catalogue.Domains
	Limits base.TopicPolicy // the sender does not set Limits.Version
}

// AlterTopic changes the policy of a topic.
type AlterTopic struct {
	Name     string
	Protocol base.Protocol // 0 means no change
	Replicas *int          // nil means no change; 0 means the default
	DomainChange
	LimitsChange
	Protected *bool // nil means no change
}

// LimitsChange changes the limits of a topic. A nil field leaves its limit unchanged.
type LimitsChange struct {
	MaxEventBytes  *uint64
	MaxHorizonMS   *int64
	DedupWindowMS  *int64
	RetentionMS    *int64
	RetentionBytes *uint64
	RetentionHard  *bool
	QuotaBytes     *uint64
	RateEvents     *uint64
	RateBytes      *uint64
}

// ApplyToLimits returns a copy of the policy p, with each limit that c sets replaced by its new
// value.
func (c *LimitsChange) ApplyToLimits(p base.TopicPolicy) base.TopicPolicy {
	Change(&p.MaxEventBytes, c.MaxEventBytes)
	Change(&p.MaxHorizonMS, c.MaxHorizonMS)
	Change(&p.DedupWindowMS, c.DedupWindowMS)
	Change(&p.RetentionMS, c.RetentionMS)
	Change(&p.RetentionBytes, c.RetentionBytes)
	Change(&p.RetentionHard, c.RetentionHard)
	Change(&p.QuotaBytes, c.QuotaBytes)
	Change(&p.RateEvents, c.RateEvents)
	Change(&p.RateBytes, c.RateBytes)
	return p
}

// Change sets *field to *to, unless to is nil.
func Change[T any](field, to *T) {
	if to != nil {
		*field = *to
	}
}

// DeleteTopic asks the placement service to delete a topic and its ranges.
type DeleteTopic struct {
	Name string
}

// CreateGroup asks the placement service to allocate an ID for a new consumer group. The caller
// then creates the group's cursors, and marks the group as ready with SetGroup.
//
// Altering or deleting a group also involves both the catalogue and the partitions. First the
// catalogue records the new policy version or the deletion. Then every partition of the topic
// applies it.
type CreateGroup struct {
	Topic     base.TopicID
	TopicName string
	Name      string
	Start     timeline.Start
	Policy    timeline.Policy // every field is set; defaults are already filled in
	Push      catalogue.Push
}

// Split asks the placement service to split the range that contains Key, so that a new range starts
// at Key.
type Split struct {
	Key []byte // the split key, including its keyspace prefix
	// SpanEpoch is the version of the range's boundaries that the caller last saw. It makes retries
	// safe. If a range with a higher SpanEpoch already starts at Key, the placement service treats
	// the split as done.
	SpanEpoch uint64
}

// NodeOrder is a user's request to drain, undrain or remove a node.
type NodeOrder struct {
	Node base.NodeID
	Do   NodeVerb
}

// NodeVerb is the operation of a NodeOrder. The values are sent on the wire; never renumber them.
type NodeVerb uint8

const (
	DrainNode    NodeVerb = iota + 1 // moves the node's replicas to other nodes
	DrainLeaders                     // transfers the leadership of the node's ranges to other nodes
	Undrain                          // cancels a drain
	RemoveNode                       // removes the node from the cluster
)

// Operator is an operation that the placement service runs on one range, such as moving a replica.
// It includes the operation's age and progress.
type Operator struct {
	allocator.Operator
	Age   time.Duration // time since the placement service's current leader first saw the task
	Stuck bool          // the placement task has started but is making no progress
}

// NodeReport is the placement service's latest information about a node.
type NodeReport struct {
	Node      base.NodeDescriptor
	Locality  base.Locality
	Alive     bool
	Status    allocator.Status
	Heartbeat Heartbeat
	// Dead is like !Alive, but is not set while a new placement leader waits for the first
	// heartbeats.
	Dead bool
}

// Check validates the request, as far as that is possible without knowing the cluster.
func (r *CreateTopic) Check() error {
	if err := catalogue.CheckName("topic", r.Name); err != nil {
		return err
	}
	if r.Partitions == 0 || r.Partitions > catalogue.MaxPartitions {
		return fault.New(fault.Invalid, "a topic must have 1 to %d partitions, got %d",
			catalogue.MaxPartitions, r.Partitions).
			WithRemedy("choose a number within these limits; several partitions can share one range")
	}
	if err := checkProtocol("topic", cmp.Or(r.Protocol, base.ProtocolRaft)); err != nil {
		return err
	}
	if err := CheckTopicReplicas(r.Protocol, r.Replicas); err != nil {
		return err
	}
	if err := catalogue.CheckLimits(&r.Limits); err != nil {
		return err
	}
	return r.Domains.Check()
}

// Check validates only the protocol. The caller must validate x.Replicas with CheckTopicReplicas
// once the topic's protocol is known.
func (x *AlterTopic) Check() error {
	return checkProtocol("topic", cmp.Or(x.Protocol, base.ProtocolRaft))
}

// CheckTopicReplicas returns an error if n is not a valid replication factor for a topic with
// protocol p. 0 means the cluster's default.
func CheckTopicReplicas(p base.Protocol, n int) error {
	if n < 0 || p == base.ProtocolChain && n > base.MaxChain {
		return fault.New(fault.Invalid, "%d is not a valid number of replicas for a topic",
			n).WithRemedy("use 1 to %d, or 0 for the default", base.MaxChain)
	}
	return nil
}
