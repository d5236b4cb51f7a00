package wire

import (
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// PlacementRequest is the body of MethodPlacement; exactly one field is set.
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
	Usage        bool // requests the live bytes of all keyspaces; requires command.LimitsLevel
	ChangeAccess *ChangeAccess
	OpenRestored *OpenRestored
	// checks whether the cluster's nodes can satisfy these placement constraints; fails with
	// Invalid if not
	Fits *Place
	// Automatic lists the logical keys of restored range boundaries that may merge automatically.
	Automatic [][]byte
}

// Reads reports whether the request is read-only.
func (x *PlacementRequest) Reads() bool {
	return x.Reports || x.Survey || x.Problems || x.Operators || x.Settings || x.Chains || x.Chain != 0 ||
		x.Fits != nil || x.Usage
}

// RequiredLevel returns the name of the feature that the request uses, and the feature level that a
// node needs to decode it. The name is for error messages. The level is 0 if every node can decode
// the request.
func (x *PlacementRequest) RequiredLevel() (what string, level uint32) {
	switch {
	case x.Merge != nil || len(x.Automatic) > 0:
		return "merges of ranges", command.MergeLevel
	case x.CreateKeyspace != nil && x.CreateKeyspace.Quota != nil ||
		x.AlterKeyspace != nil && x.AlterKeyspace.Quota != nil:
		return "quotas of keyspaces", command.LimitsLevel
	case x.ChangeAccess != nil && x.ChangeAccess.setsRates():
		return "rate limits of users", command.LimitsLevel
	case x.CreateKeyspace != nil && x.CreateKeyspace.History != nil ||
		x.AlterKeyspace != nil && x.AlterKeyspace.History != nil:
		return "keyspaces with automatic garbage collection of old versions", command.HistoryLevel
	case x.ChangeAccess != nil:
		return "access control", command.AccessLevel
	case x.OpenRestored != nil || x.Fits != nil:
		return "backups", command.LoadLevel
	}
	return "", 0
}

// PlacementReply is the response to a PlacementRequest.
type PlacementReply struct {
	Usage     []allocator.Usage // if it is set, no other field is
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
	// Nodes and Ranges list the node IDs and range IDs that Text mentions. Only a receiver at
	// feature level command.NamesLevel or above can decode these two fields.
	Nodes  []base.NodeID
	Ranges []base.RangeID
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

func (c *LimitsChange) append(b []byte) []byte {
	for _, n := range []*int64{c.MaxHorizonMS, c.DedupWindowMS, c.RetentionMS} {
		b = appendOptional(b, n, appendSigned)
	}
	for _, n := range []*uint64{c.MaxEventBytes, c.RetentionBytes, c.QuotaBytes, c.RateEvents, c.RateBytes} {
		b = appendOptional(b, n, appendNumber)
	}
	return appendOptional(b, c.RetentionHard, func(b []byte, hard *bool) []byte { return codec.AppendBool(b, *hard) })
}

func readLimitsChange(d *codec.Reader) (c LimitsChange) {
	for _, n := range []**int64{&c.MaxHorizonMS, &c.DedupWindowMS, &c.RetentionMS} {
		*n = readOptional(d, readSigned)
	}
	for _, n := range []**uint64{&c.MaxEventBytes, &c.RetentionBytes, &c.QuotaBytes, &c.RateEvents, &c.RateBytes} {
		*n = readOptional(d, readNumber)
	}
	c.RetentionHard = readOptional(d, func(d *codec.Reader, hard *bool) { *hard = d.Bool() })
	return c
}

func appendSigned(b []byte, n *int64) []byte { return binary.AppendVarint(b, *n) }

func readSigned(d *codec.Reader, n *int64) { *n = d.Varint() }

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

func appendOperator(b []byte, o *Operator) []byte {
	b = codec.AppendBytes(codec.AppendBytes(binary.AppendUvarint(b, uint64(o.Range)), o.Kind), o.Reason)
	b = codec.AppendBool(codec.AppendBool(codec.AppendBool(b, o.Ordered), o.Runs), o.Stuck)
	return codec.AppendNumbers(b, uint64(o.Step), uint64(o.Percent), uint64(o.Age))
}

func readOperator(d *codec.Reader, o *Operator) {
	o.Range, o.Kind, o.Reason = base.RangeID(d.Uvarint()), d.Text(), d.Text()
	o.Ordered, o.Runs, o.Stuck = d.Bool(), d.Bool(), d.Bool()
	o.Step, o.Percent, o.Age = int(d.Uvarint()), int(d.Uvarint()), time.Duration(d.Uvarint())
}

// NodeReport is the placement service's latest information about a node.
type NodeReport struct {
	Node      base.NodeDescriptor
	Locality  base.Locality
	Alive     bool
	Status    allocator.Status
	Heartbeat Heartbeat
}

// The first value in an encoded PlacementRequest is one of these request kinds. They are sent on
// the wire; never renumber them.
const (
	adminCreateTopic = iota + 1
	adminDeleteTopic
	adminCreateGroup
	adminSetGroup
	adminRegister
	adminReports
	adminSplit
	adminNodeOrder
	adminCreateKeyspace
	adminAlterKeyspace
	adminDeleteKeyspace
	adminAlterTopic
	adminMove
	adminCancelMove
	adminOperators
	adminSettings
	adminSet
	adminProblems
	adminTopicReady
	adminSurvey
	adminChains
	adminChain
	adminChainOrder
	adminChangeAccess
	adminOpenRestored
	adminFits
	adminUsage
	adminMerge
	adminAutomatic
)

// Append implements Body. It panics if x is empty.
func (x *PlacementRequest) Append(b []byte) []byte {
	switch {
	case x.CreateTopic != nil:
		t := x.CreateTopic
		b = binary.AppendUvarint(codec.AppendBytes(append(b, adminCreateTopic), t.Name), uint64(t.Partitions))
		b = binary.AppendVarint(append(b, byte(t.Protocol)), int64(t.Replicas))
		b = catalogue.AppendDomains(codec.AppendBool(b, t.IfNotExists), &t.Domains)
		return codec.AppendTopicPolicy(b, &t.Limits)
	case x.AlterTopic != nil:
		b = appendOptional(append(codec.AppendBytes(append(b, adminAlterTopic), x.AlterTopic.Name),
			byte(x.AlterTopic.Protocol)), x.AlterTopic.Replicas, appendCount)
		return x.AlterTopic.LimitsChange.append(x.AlterTopic.DomainChange.append(b))
	case x.TopicReady != nil:
		return catalogue.AppendTopic(append(b, adminTopicReady), x.TopicReady)
	case x.DeleteTopic != nil:
		return codec.AppendBytes(append(b, adminDeleteTopic), x.DeleteTopic.Name)
	case x.CreateGroup != nil:
		g := x.CreateGroup
		b = binary.AppendUvarint(append(b, adminCreateGroup), uint64(g.Topic))
		b = codec.AppendBytes(codec.AppendBytes(b, g.TopicName), g.Name)
		return catalogue.AppendPush(timeline.AppendPolicy(timeline.AppendStart(b, &g.Start), &g.Policy), &g.Push)
	case x.SetGroup != nil:
		return catalogue.AppendGroup(append(b, adminSetGroup), x.SetGroup)
	case x.Register != nil:
		return codec.AppendNode(append(b, adminRegister), x.Register)
	case x.Split != nil:
		return binary.AppendUvarint(codec.AppendBytes(append(b, adminSplit), x.Split.Key), x.Split.SpanEpoch)
	case x.Merge != nil:
		return x.Merge.append(append(b, adminMerge))
	case len(x.Automatic) > 0:
		return codec.AppendList(append(b, adminAutomatic), x.Automatic,
			func(b []byte, key *[]byte) []byte { return codec.AppendBytes(b, *key) })
	case x.NodeOrder != nil:
		return append(binary.AppendUvarint(append(b, adminNodeOrder), uint64(x.NodeOrder.Node)), byte(x.NodeOrder.Do))
	case x.CreateKeyspace != nil:
		return x.CreateKeyspace.append(append(b, adminCreateKeyspace))
	case x.AlterKeyspace != nil:
		return x.AlterKeyspace.append(append(b, adminAlterKeyspace))
	case x.DeleteKeyspace != nil:
		return codec.AppendBytes(append(b, adminDeleteKeyspace), x.DeleteKeyspace.Name)
	case x.Move != nil:
		return catalogue.AppendMove(append(b, adminMove), x.Move)
	case x.CancelMove != 0:
		return binary.AppendUvarint(append(b, adminCancelMove), uint64(x.CancelMove))
	case x.Operators:
		return append(b, adminOperators)
	case x.Settings:
		return append(b, adminSettings)
	case x.Set != nil:
		return codec.AppendBytes(codec.AppendBytes(append(b, adminSet), x.Set.Name), x.Set.Value)
	case x.Reports:
		return codec.AppendBytes(codec.AppendBytes(append(b, adminReports), x.Of.Start), x.Of.End)
	case x.Survey:
		return codec.AppendBytes(codec.AppendBytes(append(b, adminSurvey), x.Of.Start), x.Of.End)
	case x.Chains:
		return codec.AppendBytes(codec.AppendBytes(append(b, adminChains), x.Of.Start), x.Of.End)
	case x.Chain != 0:
		return binary.AppendUvarint(append(b, adminChain), uint64(x.Chain))
	case x.ChainOrder != nil:
		return appendChainOrder(append(b, adminChainOrder), x.ChainOrder)
	case x.Usage:
		return append(b, adminUsage)
	case x.Problems:
		return append(b, adminProblems)
	case x.ChangeAccess != nil:
		return x.ChangeAccess.append(append(b, adminChangeAccess))
	case x.OpenRestored != nil:
		return codec.AppendList(append(b, adminOpenRestored), x.OpenRestored.Owners, appendRestored)
	case x.Fits != nil:
		return catalogue.AppendDomains(binary.AppendVarint(append(b, adminFits), int64(x.Fits.Replicas)),
			&x.Fits.Domains)
	}
	invariant.Violated("a request to placement must have one field set")
	return b
}

// Decode implements Body.
func (x *PlacementRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	switch kind := d.Byte(); kind {
	case adminCreateTopic:
		x.CreateTopic = &CreateTopic{Name: d.Text(), Partitions: d.Uint32(), Protocol: base.Protocol(d.Byte()),
			Replicas: int(d.Varint()), IfNotExists: d.Bool()}
		catalogue.ReadDomains(&d, &x.CreateTopic.Domains)
		d.TopicPolicy(&x.CreateTopic.Limits)
	case adminAlterTopic:
		x.AlterTopic = &AlterTopic{Name: d.Text(), Protocol: base.Protocol(d.Byte()),
			Replicas:     readOptional(&d, readCount),
			DomainChange: readDomainChange(&d), LimitsChange: readLimitsChange(&d)}
	case adminTopicReady:
		x.TopicReady = &catalogue.Topic{}
		catalogue.ReadTopic(&d, x.TopicReady)
	case adminDeleteTopic:
		x.DeleteTopic = &DeleteTopic{Name: d.Text()}
	case adminCreateGroup:
		x.CreateGroup = &CreateGroup{Topic: base.TopicID(d.Uvarint()),
			TopicName: d.Text(), Name: d.Text(), Start: timeline.ReadStart(&d), Policy: timeline.ReadPolicy(&d)}
		if d.Len() > 0 {
			x.CreateGroup.Push = catalogue.ReadPush(&d)
		}
	case adminSetGroup:
		x.SetGroup = &catalogue.Group{}
		catalogue.ReadGroup(&d, x.SetGroup)
	case adminRegister:
		x.Register = &base.NodeDescriptor{}
		d.Node(x.Register)
	case adminReports:
		x.Reports, x.Of = true, base.Span{Start: d.Bytes(), End: d.Bytes()}
	case adminSurvey:
		x.Survey, x.Of = true, base.Span{Start: d.Bytes(), End: d.Bytes()}
	case adminChains:
		x.Chains, x.Of = true, base.Span{Start: d.Bytes(), End: d.Bytes()}
	case adminChain:
		x.Chain = base.RangeID(d.Uvarint())
	case adminChainOrder:
		x.ChainOrder = readChainOrder(&d)
	case adminSplit:
		x.Split = &Split{Key: d.Bytes(), SpanEpoch: d.Uvarint()}
	case adminMerge:
		x.Merge = readMerge(&d)
	case adminAutomatic:
		x.Automatic = codec.List(&d, 1, func(d *codec.Reader, key *[]byte) { *key = d.Bytes() })
		if len(x.Automatic) == 0 {
			d.Fail("the list of automatic boundaries must not be empty")
		}
	case adminMove:
		x.Move = new(catalogue.Move)
		catalogue.ReadMove(&d, x.Move)
	case adminCancelMove:
		x.CancelMove = base.RangeID(d.Uvarint())
	case adminUsage:
		x.Usage = true
	case adminProblems:
		x.Problems = true
	case adminChangeAccess:
		x.ChangeAccess = readChangeAccess(&d)
	case adminOpenRestored:
		x.OpenRestored = &OpenRestored{Owners: codec.List(&d, 5, readRestored)}
	case adminFits:
		x.Fits = &Place{Replicas: int(d.Varint())}
		catalogue.ReadDomains(&d, &x.Fits.Domains)
	case adminOperators:
		x.Operators = true
	case adminSettings:
		x.Settings = true
	case adminSet:
		x.Set = &catalogue.Setting{Name: d.Text(), Value: d.Text()}
	case adminNodeOrder:
		x.NodeOrder = &NodeOrder{Node: base.NodeID(d.Uvarint()), Do: NodeVerb(d.Byte())}
		if x.NodeOrder.Do == 0 || x.NodeOrder.Do > RemoveNode {
			d.Fail("unknown node operation %d", x.NodeOrder.Do)
		}
	case adminCreateKeyspace:
		x.CreateKeyspace = readCreateKeyspace(&d)
	case adminAlterKeyspace:
		x.AlterKeyspace = readAlterKeyspace(&d)
	case adminDeleteKeyspace:
		x.DeleteKeyspace = &DeleteKeyspace{Name: d.Text()}
	default:
		d.Fail("unknown placement request kind %d", kind)
	}
	return d.End("PlacementRequest")
}

// Append implements Body.
func (x *PlacementReply) Append(b []byte) []byte {
	b = appendOptional(b, x.Topic, catalogue.AppendTopic)
	b = appendOptional(b, x.Keyspace, catalogue.AppendKeyspace)
	b = codec.AppendBytes(codec.AppendBool(b, x.Created), x.Pending)
	b = appendOptional(b, x.Group, catalogue.AppendGroup)
	b = codec.AppendNumbers(b, uint64(x.Halves[0]), uint64(x.Halves[1]), uint64(x.Node))
	b = codec.AppendList(b, x.Nodes, codec.AppendNode)
	b = codec.AppendList(b, x.Reports, func(b []byte, r *NodeReport) []byte {
		b = codec.AppendBytes(codec.AppendBool(codec.AppendBytes(codec.AppendNode(b, &r.Node), r.Locality), r.Alive),
			string(r.Status.State))
		b = codec.AppendNumbers(b, uint64(r.Status.Ranges), uint64(r.Status.Learners), uint64(r.Status.Leaders),
			uint64(r.Status.Replicas), r.Status.Bytes, uint64(r.Status.Heads), uint64(r.Status.Tails))
		return r.Heartbeat.append(b)
	})
	b = codec.AppendList(b, x.Problems, func(b []byte, p *Problem) []byte { return codec.AppendBytes(b, p.Text) })
	b = codec.AppendList(b, x.Operators, appendOperator)
	b = codec.AppendList(b, x.Settings, func(b []byte, s *allocator.Setting) []byte {
		return codec.AppendBytes(codec.AppendBytes(codec.AppendBytes(codec.AppendBytes(b, s.Name), s.Value), s.Default),
			s.Meaning)
	})
	b = appendOptional(b, x.Survey, appendSurvey)
	b = codec.AppendList(appendOptional(b, x.Bootstrap, catalogue.AppendBootstrap), x.Chains, appendChain)
	return x.appendTrailer(codec.AppendBytes(codec.AppendBytes(b, x.Next), x.Loses))
}

// appendTrailer appends up to two optional sections to the encoded reply:
//   - The first holds the keyspace's history policy and, for x.Survey, the sizes of old MVCC
//     versions. A node needs feature level command.HistoryLevel to decode it.
//   - The second holds the node IDs and range IDs of each entry in x.Problems. A node needs feature
//     level command.NamesLevel to decode it.
//
// Trailing sections are omitted if they are empty, so that older nodes can decode the reply. A
// reply with Usage has nothing for either section, so that list takes their place.
func (x *PlacementReply) appendTrailer(b []byte) []byte {
	if len(x.Usage) > 0 {
		return codec.AppendList(b, x.Usage, func(b []byte, u *allocator.Usage) []byte {
			return codec.AppendNumbers(b, uint64(u.Keyspace), u.Live)
		})
	}
	end, some := b, int64(0)
	if x.Keyspace != nil {
		end = binary.AppendVarint(binary.AppendVarint(end, int64(x.Keyspace.History)), x.Keyspace.SinceMS)
		some = int64(x.Keyspace.History) | x.Keyspace.SinceMS
	}
	if x.Survey != nil {
		for _, sum := range x.Survey.Sums {
			end, some = binary.AppendUvarint(end, sum.Old), some|int64(sum.Old)
		}
	}
	switch {
	case slices.ContainsFunc(x.Problems, Problem.hasIDs):
		for i := range x.Problems {
			end = codec.AppendList(codec.AppendList(end, x.Problems[i].Nodes, appendNodeID), x.Problems[i].Ranges,
				appendRangeID)
		}
		return end
	case some != 0:
		return end
	}
	return b
}

func (x *PlacementReply) readTrailer(d *codec.Reader) {
	if d.Len() == 0 {
		return
	}
	if x.Keyspace == nil && x.Survey == nil && len(x.Problems) == 0 {
		x.Usage = codec.List(d, 2, func(d *codec.Reader, u *allocator.Usage) {
			u.Keyspace, u.Live = base.KeyspaceID(d.Uvarint()), d.Uvarint()
		})
		if len(x.Usage) == 0 {
			d.Fail("the optional usage of keyspaces must not be empty when present")
		}
		return
	}
	some := int64(0)
	if x.Keyspace != nil {
		x.Keyspace.History, x.Keyspace.SinceMS = catalogue.History(d.Varint()), d.Varint()
		some = int64(x.Keyspace.History) | x.Keyspace.SinceMS
	}
	if x.Survey != nil {
		for i := range x.Survey.Sums {
			x.Survey.Sums[i].Old = d.Uvarint()
			some |= int64(x.Survey.Sums[i].Old)
		}
	}
	if d.Len() == 0 && some != 0 {
		return
	}
	for i := range x.Problems {
		x.Problems[i].Nodes, x.Problems[i].Ranges = codec.List(d, 1, readNodeID), codec.List(d, 1, readRangeID)
	}
	if !slices.ContainsFunc(x.Problems, Problem.hasIDs) {
		d.Fail("the optional node and range IDs of the problems must not all be empty when present")
	}
}

func (p Problem) hasIDs() bool { return len(p.Nodes)+len(p.Ranges) > 0 }

func appendNodeID(b []byte, n *base.NodeID) []byte { return binary.AppendUvarint(b, uint64(*n)) }

func readNodeID(d *codec.Reader, n *base.NodeID) { *n = base.NodeID(d.Uvarint()) }

// Decode implements Body.
func (x *PlacementReply) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Topic = readOptional(&d, catalogue.ReadTopic)
	x.Keyspace = readOptional(&d, catalogue.ReadKeyspace)
	x.Created, x.Pending = d.Bool(), d.Text()
	x.Group = readOptional(&d, catalogue.ReadGroup)
	x.Halves = [2]base.RangeID{base.RangeID(d.Uvarint()), base.RangeID(d.Uvarint())}
	x.Node, x.Nodes = base.NodeID(d.Uvarint()), codec.List(&d, codec.MinNode, (*codec.Reader).Node)
	x.Reports = codec.List(&d, 2*codec.MinNode, func(d *codec.Reader, r *NodeReport) {
		d.Node(&r.Node)
		r.Locality, r.Alive = base.Locality(d.Text()), d.Bool()
		r.Status = allocator.Status{State: allocator.State(d.Text()), Ranges: d.Uint32(), Learners: d.Uint32(),
			Leaders:  d.Uint32(),
			Replicas: d.Uint32(), Bytes: d.Uvarint(), Heads: d.Uint32(), Tails: d.Uint32()}
		r.Heartbeat.read(d)
	})
	x.Problems = codec.List(&d, 1, func(d *codec.Reader, p *Problem) { p.Text = d.Text() })
	x.Operators = codec.List(&d, 9, readOperator)
	x.Settings = codec.List(&d, 4, func(d *codec.Reader, s *allocator.Setting) {
		s.Name, s.Value, s.Default, s.Meaning = d.Text(), d.Text(), d.Text(), d.Text()
	})
	x.Survey = readOptional(&d, readSurvey)
	x.Bootstrap = readOptional(&d, catalogue.ReadBootstrap)
	x.Chains, x.Next, x.Loses = codec.List(&d, 8, readChain), d.Bytes(), d.Text()
	x.readTrailer(&d)
	return d.End("PlacementReply")
}

func appendOptional[T any](b []byte, x *T, one func([]byte, *T) []byte) []byte {
	if x == nil {
		return append(b, 0)
	}
	return one(append(b, 1), x)
}

func readOptional[T any](d *codec.Reader, one func(*codec.Reader, *T)) *T {
	if !d.Bool() {
		return nil
	}
	x := new(T)
	one(d, x)
	return x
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
