package wire

import (
	"encoding/binary"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// This file has the encoding of control messages below command.ProtobufLevel. It is frozen, and
// does not encode later fields. Never delete it: every release opens the data of all earlier ones,
// and such a cluster uses this encoding until a finalization raises its level.

type positional interface {
	appendPositional(b []byte) []byte
	decodePositional(b []byte) error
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

func (x *PlacementRequest) appendPositional(b []byte) []byte {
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
	case x.Automatic != nil:
		return codec.AppendList(append(b, adminAutomatic), x.Automatic.Keys,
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

func (x *PlacementRequest) decodePositional(b []byte) error {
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
		x.Automatic = &Boundaries{codec.List(&d, 1, func(d *codec.Reader, key *[]byte) { *key = d.Bytes() })}
		if len(x.Automatic.Keys) == 0 {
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

func (x *PlacementReply) appendPositional(b []byte) []byte {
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

func (x *PlacementReply) decodePositional(b []byte) error {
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

func (x *Heartbeat) appendPositional(b []byte) []byte {
	if b = x.append(b); x.Permissions != 0 { // nodes below feature level command.AccessLevel cannot decode Permissions
		b = binary.AppendUvarint(b, x.Permissions)
	}
	return b
}

// append encodes all fields except Permissions, and appends them to b. NodeReport uses this
// encoding too.
func (x *Heartbeat) append(b []byte) []byte {
	b = catalogue.AppendNode(b, &x.Node)
	b = codec.AppendNumbers(b, x.Capacity.DiskTotal, x.Capacity.DiskFree, x.Capacity.MemoryLimit,
		uint64(x.Capacity.CPUs))
	b = codec.AppendBool(codec.AppendNumbers(b, uint64(x.NodesAsOf), x.Number), x.Full)
	b = codec.AppendList(b, x.Replicas, appendReplica)
	b = codec.AppendList(b, x.Gone, appendRangeID)
	b = codec.AppendList(b, x.Described, codec.AppendRange)
	return codec.AppendBool(codec.AppendList(b, x.Removed, appendRemove), x.Stopping)
}

func (x *Heartbeat) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.read(&d)
	x.Permissions = readPermissionsVersion(&d)
	return d.End("Heartbeat")
}

// readPermissionsVersion reads the optional Permissions field at the end of a message. It returns 0
// if the field is absent.
func readPermissionsVersion(d *codec.Reader) uint64 {
	if d.Len() == 0 {
		return 0
	}
	n := d.Uvarint()
	if n == 0 {
		d.Fail("the optional permissions version must not be 0 when present")
	}
	return n
}

func (x *Heartbeat) read(d *codec.Reader) {
	catalogue.ReadNode(d, &x.Node)
	x.Capacity.DiskTotal = d.Uvarint()
	x.Capacity.DiskFree = d.Uvarint()
	x.Capacity.MemoryLimit = d.Uvarint()
	x.Capacity.CPUs = d.Uint32()
	x.NodesAsOf, x.Number, x.Full = base.Timestamp(d.Uvarint()), d.Uvarint(), d.Bool()
	x.Replicas = codec.List(d, 13, decodeReplica)
	x.Gone = codec.List(d, 1, readRangeID)
	x.Described = codec.List(d, codec.MinRange, (*codec.Reader).Range)
	x.Removed, x.Stopping = codec.List(d, 2, decodeRemove), d.Bool()
}

// These are the flags of a replica in a heartbeat. If flagChain is set, extra fields for chain
// replication follow the common fields. Raft replicas omit those fields.
const (
	flagLeader = 1 << iota
	flagActive
	flagEffective
	flagChain
	flagWrites
	flagEnded
	flagHistory   // requires feature level command.HistoryLevel
	flagUncounted // requires feature level command.LimitsLevel
)

// These flags are the highest bits of the byte that flagEnded announces, because the byte of flags
// is full. They require feature level command.MergeLevel. base.NoProtocol includes the bit of
// flagRestoring, so a replica whose log has ended cannot report a restore.
const (
	flagRestoring = 1 << 6
	flagLoad      = 1 << 7
)

func appendReplica(b []byte, r *allocator.Replica) []byte {
	flags := byte(0)
	for i, set := range [...]bool{
		r.IsLeader, r.Active, r.Effective, r.Saved|uint64(r.WaitsFor)|r.WaitedMS|r.EntrySize != 0,
		r.Writes != base.Shares{}, r.Next != 0 || r.Load != 0 || r.Restoring,
		r.Old|uint64(r.GCThreshold) != 0, r.Uncounted,
	} {
		if set {
			flags |= 1 << i
		}
	}
	b = codec.AppendNumbers(append(b, flags), uint64(r.Range), uint64(r.Replica), uint64(r.Leader), r.Term,
		r.Applied, r.Commit, r.Last, r.Bytes, r.Live, r.ConfigEpoch, r.SpanEpoch)
	b = binary.AppendVarint(b, r.NextDueMS)
	if flags&flagChain != 0 {
		b = codec.AppendNumbers(b, r.Saved, uint64(r.WaitsFor), r.WaitedMS, r.EntrySize)
	}
	if flags&flagWrites != 0 {
		b = append(b, r.Writes[:]...)
	}
	if flags&flagEnded != 0 {
		b = append(b, byte(r.Next)|codec.Flag(flagLoad, r.Load != 0)|codec.Flag(flagRestoring, r.Restoring))
	}
	if r.Load != 0 {
		b = binary.AppendUvarint(b, r.Load)
	}
	if flags&flagHistory != 0 {
		b = codec.AppendNumbers(b, r.Old, uint64(r.GCThreshold))
	}
	return b
}

func decodeReplica(d *codec.Reader, r *allocator.Replica) {
	flags := d.Byte()
	r.Uncounted = flags&flagUncounted != 0
	r.IsLeader, r.Active, r.Effective = flags&flagLeader != 0, flags&flagActive != 0, flags&flagEffective != 0
	r.Range = base.RangeID(d.Uvarint())
	r.Replica = base.ReplicaID(d.Uvarint())
	r.Leader = base.ReplicaID(d.Uvarint())
	r.Term = d.Uvarint()
	r.Applied = d.Uvarint()
	r.Commit = d.Uvarint()
	r.Last = d.Uvarint()
	r.Bytes = d.Uvarint()
	r.Live = d.Uvarint()
	r.ConfigEpoch = d.Uvarint()
	r.SpanEpoch = d.Uvarint()
	r.NextDueMS = d.Varint()
	if flags&flagChain != 0 {
		r.Saved, r.WaitsFor, r.WaitedMS, r.EntrySize = d.Uvarint(), base.ReplicaID(d.Uvarint()), d.Uvarint(),
			d.Uvarint()
	}
	if flags&flagWrites != 0 {
		for i := range r.Writes {
			r.Writes[i] = d.Byte()
		}
	}
	if flags&flagEnded != 0 {
		next := d.Byte()
		if r.Next = base.Protocol(next &^ flagLoad); r.Next != base.NoProtocol {
			r.Next, r.Restoring = r.Next&^flagRestoring, next&flagRestoring != 0
		}
		if next&flagLoad != 0 {
			if r.Load = d.Uvarint(); r.Load == 0 {
				d.Fail("the optional load of a replica must not be 0 when present")
			}
		}
	}
	if flags&flagHistory != 0 {
		if r.Old, r.GCThreshold = d.Uvarint(), base.Timestamp(d.Uvarint()); r.Old|uint64(r.GCThreshold) == 0 {
			d.Fail("the optional history fields of a replica must not be 0 when present")
		}
	}
}

func (x *HeartbeatReply) appendPositional(b []byte) []byte {
	b = codec.AppendRange(codec.AppendList(b, x.Nodes, codec.AppendNode), &x.System)
	b = codec.AppendList(b, x.Create, codec.AppendRange)
	b = codec.AppendList(b, x.Remove, appendRemove)
	b = codec.AppendList(b, x.Transfer, func(b []byte, t *allocator.Transfer) []byte {
		return codec.AppendNumbers(b, uint64(t.Range), uint64(t.To))
	})
	b = codec.AppendBool(codec.AppendList(b, x.Describe, appendRangeID), x.Resend)
	b = binary.AppendUvarint(b, uint64(x.AsOf))
	b = codec.AppendBool(codec.AppendList(b, x.Forget, appendRemove), x.Expelled)
	b = codec.AppendBool(codec.AppendNumbers(b, uint64(x.Level), x.SnapshotRate), x.Lease)
	// Omit the field unless it is needed, because nodes below feature level command.ExceptLevel
	// cannot decode it. It is needed if it has entries, or if another field follows it.
	if len(x.Except) > 0 || x.Permissions != 0 || x.Quotas != nil {
		b = codec.AppendList(b, x.Except, appendRangeID)
	}
	if x.Permissions != 0 || x.Quotas != nil { // nodes below command.AccessLevel cannot decode this field
		b = binary.AppendUvarint(b, x.Permissions)
	}
	if x.Quotas != nil {
		b = codec.AppendList(b, x.Quotas.Full, func(b []byte, k *FullKeyspace) []byte {
			return codec.AppendBytes(binary.AppendUvarint(b, uint64(k.ID)), k.Name)
		})
	}
	return b
}

func appendRangeID(b []byte, r *base.RangeID) []byte { return binary.AppendUvarint(b, uint64(*r)) }

func readRangeID(d *codec.Reader, r *base.RangeID) { *r = base.RangeID(d.Uvarint()) }

func appendRemove(b []byte, r *ReplicaRemove) []byte { return r.appendPositional(b) }

func (x *HeartbeatReply) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Nodes = codec.List(&d, codec.MinNode, (*codec.Reader).Node)
	d.Range(&x.System)
	x.Create = codec.List(&d, codec.MinRange, (*codec.Reader).Range)
	x.Remove = codec.List(&d, 2, decodeRemove)
	x.Transfer = codec.List(&d, 2, func(d *codec.Reader, t *allocator.Transfer) {
		t.Range = base.RangeID(d.Uvarint())
		t.To = base.ReplicaID(d.Uvarint())
	})
	x.Describe, x.Resend = codec.List(&d, 1, readRangeID), d.Bool()
	x.AsOf = base.Timestamp(d.Uvarint())
	x.Forget, x.Expelled = codec.List(&d, 2, decodeRemove), d.Bool()
	x.Level, x.SnapshotRate, x.Lease = d.Uint32(), d.Uvarint(), d.Bool()
	lastIsEmpty := false
	if d.Len() > 0 {
		x.Except = codec.List(&d, 1, readRangeID)
		lastIsEmpty = len(x.Except) == 0
	}
	if d.Len() > 0 {
		x.Permissions = d.Uvarint()
		lastIsEmpty = x.Permissions == 0
	}
	if d.Len() > 0 {
		x.Quotas = &Quotas{Full: codec.List(&d, 2, func(d *codec.Reader, k *FullKeyspace) {
			k.ID, k.Name = base.KeyspaceID(d.Uvarint()), d.Text()
		})}
	} else if lastIsEmpty {
		d.Fail("the last optional field must not be empty")
	}
	return d.End("HeartbeatReply")
}

func (x *ChangeAccess) append(b []byte) []byte {
	b = codec.AppendList(rbac.AppendRules(b, &x.Rules), x.Put, func(b []byte, r *catalogue.Record) []byte {
		return codec.AppendBytes(codec.AppendBytes(b, r.Key), r.Value)
	})
	return codec.AppendList(b, x.Delete, func(b []byte, key *[]byte) []byte { return codec.AppendBytes(b, *key) })
}

func readChangeAccess(d *codec.Reader) *ChangeAccess {
	x := &ChangeAccess{}
	rbac.ReadRules(d, &x.Rules)
	x.Put = codec.List(d, 2, func(d *codec.Reader, r *catalogue.Record) { r.Key, r.Value = d.Bytes(), d.Bytes() })
	x.Delete = codec.List(d, 1, func(d *codec.Reader, key *[]byte) { *key = d.Bytes() })
	return x
}

func appendChainOrder(b []byte, x *allocator.ChainOrder) []byte {
	b = codec.AppendBool(codec.AppendBool(append(codec.AppendNumbers(b, uint64(x.Range)), byte(x.Do), x.At),
		x.AcceptDataLoss),
		x.DryRun)
	return codec.AppendList(b, x.Nodes, func(b []byte, n *base.NodeID) []byte {
		return codec.AppendNumbers(b, uint64(*n))
	})
}

func readChainOrder(d *codec.Reader) *allocator.ChainOrder {
	x := &allocator.ChainOrder{
		Range:          base.RangeID(d.Uvarint()),
		Do:             allocator.ChainVerb(d.Byte()),
		At:             d.Byte(),
		AcceptDataLoss: d.Bool(),
		DryRun:         d.Bool(),
	}
	x.Nodes = codec.List(d, 1, func(d *codec.Reader, n *base.NodeID) { *n = base.NodeID(d.Uvarint()) })
	if x.Do == 0 || x.Do > allocator.ShortenChain || x.Do != allocator.ReorderChain && len(x.Nodes) != 1 {
		d.Fail("chain operation %d is unknown, or does not take %d nodes", x.Do, len(x.Nodes))
	}
	return x
}

func appendChain(b []byte, c *allocator.ChainState) []byte {
	b = codec.AppendNumbers(b, uint64(c.Range), uint64(c.Keyspace), uint64(c.Topic), c.Epoch, c.Term, uint64(c.Wanted))
	b = codec.AppendBytes(codec.AppendBytes(b, c.State), c.Waits)
	return codec.AppendList(b, c.Members, func(b []byte, m *allocator.MemberState) []byte {
		b = codec.AppendNumbers(append(b, byte(m.Role), m.Writes), uint64(m.Node), uint64(m.Replica), uint64(m.Lease))
		return appendReplica(codec.AppendBytes(b, m.Reason), &m.Report)
	})
}

func readChain(d *codec.Reader, c *allocator.ChainState) {
	c.Range, c.Keyspace, c.Topic = base.RangeID(d.Uvarint()), base.KeyspaceID(d.Uvarint()), base.TopicID(d.Uvarint())
	c.Epoch, c.Term, c.Wanted = d.Uvarint(), d.Uvarint(), int(d.Uvarint())
	c.State, c.Waits = d.Text(), d.Text()
	c.Members = codec.List(d, 19, func(d *codec.Reader, m *allocator.MemberState) {
		m.Role, m.Writes, m.Node, m.Replica, m.Lease = base.Role(d.Byte()), d.Byte(), base.NodeID(d.Uvarint()),
			base.ReplicaID(d.Uvarint()), time.Duration(d.Uvarint())
		m.Reason = d.Text()
		decodeReplica(d, &m.Report)
	})
}

func (c *DomainChange) append(b []byte) []byte {
	return appendOptional(appendOptional(b, c.In, appendText), c.LeadersIn, appendText)
}

func readDomainChange(d *codec.Reader) DomainChange {
	return DomainChange{In: readOptional(d, readText), LeadersIn: readOptional(d, readText)}
}

func appendText(b []byte, s *string) []byte { return codec.AppendBytes(b, *s) }

func readText(d *codec.Reader, s *string) { *s = d.Text() }

func (x *CreateKeyspace) append(b []byte) []byte {
	b = binary.AppendVarint(append(codec.AppendBytes(b, x.Name), byte(x.Protocol)), int64(x.Replicas))
	b = appendOptional(b, x.SplitBytes, appendNumber)
	b = codec.AppendList(b, x.Cuts, func(b []byte, key *[]byte) []byte { return codec.AppendBytes(b, *key) })
	b = catalogue.AppendDomains(codec.AppendBool(b, x.IfNotExists), &x.Domains)
	return appendPolicyTrailer(b, x.History, x.Quota)
}

func readCreateKeyspace(d *codec.Reader) *CreateKeyspace {
	x := &CreateKeyspace{
		Name:        d.Text(),
		Protocol:    base.Protocol(d.Byte()),
		Replicas:    int(d.Varint()),
		SplitBytes:  readOptional(d, readNumber),
		Cuts:        codec.List(d, 1, func(d *codec.Reader, key *[]byte) { *key = d.Bytes() }),
		IfNotExists: d.Bool(),
	}
	catalogue.ReadDomains(d, &x.Domains)
	x.History, x.Quota = readPolicyTrailer(d)
	return x
}

func (x *AlterKeyspace) append(b []byte) []byte {
	b = appendOptional(append(codec.AppendBytes(b, x.Name), byte(x.Protocol)), x.Replicas, appendCount)
	return appendPolicyTrailer(x.DomainChange.append(appendOptional(b, x.SplitBytes, appendNumber)), x.History, x.Quota)
}

func readAlterKeyspace(d *codec.Reader) *AlterKeyspace {
	x := &AlterKeyspace{
		Name:         d.Text(),
		Protocol:     base.Protocol(d.Byte()),
		Replicas:     readOptional(d, readCount),
		SplitBytes:   readOptional(d, readNumber),
		DomainChange: readDomainChange(d),
	}
	x.History, x.Quota = readPolicyTrailer(d)
	return x
}

// appendPolicyTrailer appends the optional last fields of a request. Without a quota, it uses the
// encoding of older versions: nothing, or only the history policy. With a quota, it appends a
// placeholder for that policy, the optional policy, and the quota.
func appendPolicyTrailer(b []byte, h *catalogue.History, quota *uint64) []byte {
	switch {
	case quota != nil:
		return appendNumber(appendOptional(append(b, 0), h, appendHistory), quota)
	case h != nil:
		return appendHistory(b, h)
	}
	return b
}

func appendHistory(b []byte, h *catalogue.History) []byte { return binary.AppendVarint(b, int64(*h)) }

func readPolicyTrailer(d *codec.Reader) (h *catalogue.History, quota *uint64) {
	if d.Len() == 0 {
		return nil, nil
	}
	first := catalogue.History(d.Varint())
	if d.Len() == 0 || first != 0 { // the caller rejects any remaining bytes
		return &first, nil
	}
	h = readOptional(d, func(d *codec.Reader, h *catalogue.History) { *h = catalogue.History(d.Varint()) })
	return h, new(d.Uvarint())
}

func appendCount(b []byte, n *int) []byte { return binary.AppendVarint(b, int64(*n)) }

func readCount(d *codec.Reader, n *int) { *n = int(d.Varint()) }

func appendNumber(b []byte, n *uint64) []byte { return binary.AppendUvarint(b, *n) }

func readNumber(d *codec.Reader, n *uint64) { *n = d.Uvarint() }

func (x *Merge) append(b []byte) []byte {
	return codec.AppendBool(codec.AppendNumbers(codec.AppendBytes(b, x.Key), uint64(x.Right)), x.OnlyWait)
}

func readMerge(d *codec.Reader) *Merge {
	return &Merge{Key: d.Bytes(), Right: base.RangeID(d.Uvarint()), OnlyWait: d.Bool()}
}

func (x *ConfirmFreeze) appendPositional(b []byte) []byte {
	return codec.AppendNumbers(b, uint64(x.Left), x.SpanEpoch, x.ConfigEpoch)
}

func (x *ConfirmFreeze) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Left, x.SpanEpoch, x.ConfigEpoch = base.RangeID(d.Uvarint()), d.Uvarint(), d.Uvarint()
	return d.End("ConfirmFreeze")
}

func (x *EndRanges) appendPositional(b []byte) []byte {
	return codec.AppendBool(codec.AppendSpan(b, x.Span), x.Close)
}

func (x *EndRanges) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Span, x.Close = d.Span(), d.Bool()
	return d.End("EndRanges")
}

func (x *RangesEnded) appendPositional(b []byte) []byte {
	return codec.AppendSpans(b, x.Spans)
}

func (x *RangesEnded) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Spans = d.Spans()
	return d.End("RangesEnded")
}

func appendSurvey(b []byte, s *allocator.Survey) []byte {
	b = codec.AppendNumbers(b, uint64(s.Ranges), uint64(s.Touched))
	for _, some := range [...]*allocator.RangeSample{
		&s.Leaderless, &s.UnderReplicated, &s.Replaced, &s.Lost, &s.Waiting, &s.LostChains, &s.Orphaned,
	} {
		b = codec.AppendList(codec.AppendNumbers(b, uint64(some.Count)), some.First, appendRangeID)
	}
	b = codec.AppendList(b, s.LostOn, appendNodeID)
	b = codec.AppendList(b, s.Sums, func(b []byte, sum *allocator.Sum) []byte {
		return codec.AppendNumbers(b, uint64(sum.Keyspace), uint64(sum.Topic), uint64(sum.Ranges), sum.Bytes,
			uint64(sum.Left))
	})
	return codec.AppendBytes(b, s.Next)
}

func readSurvey(d *codec.Reader, s *allocator.Survey) {
	s.Ranges, s.Touched = d.Uint32(), d.Uint32()
	for _, some := range [...]*allocator.RangeSample{
		&s.Leaderless, &s.UnderReplicated, &s.Replaced, &s.Lost, &s.Waiting, &s.LostChains, &s.Orphaned,
	} {
		some.Count, some.First = d.Uint32(), codec.List(d, 1, readRangeID)
	}
	s.LostOn = codec.List(d, 1, readNodeID)
	s.Sums = codec.List(d, 5, func(d *codec.Reader, sum *allocator.Sum) {
		*sum = allocator.Sum{
			Keyspace: base.KeyspaceID(d.Uvarint()),
			Topic:    base.TopicID(d.Uvarint()),
			Ranges:   d.Uint32(),
			Bytes:    d.Uvarint(),
			Left:     d.Uint32(),
		}
	})
	s.Next = d.Bytes()
}

func (x *Stats) appendPositional(b []byte) []byte {
	b = codec.AppendList(binary.AppendVarint(b, x.Step), x.Series, func(b []byte, s *Series) []byte {
		b = codec.AppendBool(codec.AppendBytes(b, s.Metric), s.IsMax)
		return codec.AppendList(b, s.Points, func(b []byte, p *uint64) []byte { return binary.AppendUvarint(b, *p) })
	})
	return codec.AppendList(b, x.Groups, func(b []byte, g *GroupLag) []byte {
		b = codec.AppendNumbers(codec.AppendBytes(codec.AppendBytes(b, g.Topic), g.Group), g.Lag, g.Retrying, g.Dead)
		return binary.AppendVarint(b, g.OldestMS)
	})
}

func (x *Stats) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Step = d.Varint()
	x.Series = codec.List(&d, 3, func(d *codec.Reader, s *Series) {
		s.Metric, s.IsMax = d.Text(), d.Bool()
		s.Points = codec.List(d, 1, func(d *codec.Reader, p *uint64) { *p = d.Uvarint() })
	})
	x.Groups = codec.List(&d, 6, func(d *codec.Reader, g *GroupLag) {
		g.Topic, g.Group, g.Lag, g.Retrying, g.Dead, g.OldestMS = d.Text(), d.Text(), d.Uvarint(), d.Uvarint(),
			d.Uvarint(), d.Varint()
	})
	return d.End("Stats")
}

func (x *Problems) appendPositional(b []byte) []byte {
	return codec.AppendList(b, x.Texts, func(b []byte, text *string) []byte { return codec.AppendBytes(b, *text) })
}

func (x *Problems) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Texts = codec.List(&d, 1, func(d *codec.Reader, text *string) { *text = d.Text() })
	return d.End("Problems")
}

func (x *GroupHourRequest) appendPositional(b []byte) []byte {
	return codec.AppendBytes(codec.AppendBytes(b, x.Topic), x.Group)
}

func (x *GroupHourRequest) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Topic, x.Group = d.Text(), d.Text()
	return d.End("GroupHourRequest")
}

func (x *GroupHour) appendPositional(b []byte) []byte {
	return codec.AppendList(binary.AppendVarint(b, x.Minute), x.Minutes, func(b []byte, m *GroupMinute) []byte {
		return codec.AppendNumbers(b, uint64(m.Delivered), uint64(m.Acked), uint64(m.Lag), uint64(m.LateMS))
	})
}

func (x *GroupHour) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Minute = d.Varint()
	x.Minutes = codec.List(&d, 4, func(d *codec.Reader, m *GroupMinute) {
		m.Delivered, m.Acked, m.Lag, m.LateMS = d.Uint32(), d.Uint32(), d.Uint32(), d.Uint32()
	})
	return d.End("GroupHour")
}

func (x *LocksRequest) appendPositional(b []byte) []byte {
	b = codec.AppendSpans(b, x.Spans)
	return codec.AppendNumbers(b, uint64(x.Range), uint64(x.Before), uint64(x.Limit))
}

func (x *LocksRequest) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Spans = d.Spans()
	x.Range, x.Before, x.Limit = base.RangeID(d.Uvarint()), base.Timestamp(d.Uvarint()), d.Uint32()
	return d.End("LocksRequest")
}

func (x *Locks) appendPositional(b []byte) []byte {
	return codec.AppendList(codec.AppendNumbers(b, x.Total), x.List, func(b []byte, l *Lock) []byte {
		return codec.AppendHolder(codec.AppendNumbers(b, uint64(l.Range), uint64(l.Kind)), &l.Holder)
	})
}

func (x *Locks) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Total = d.Uvarint()
	x.List = codec.List(&d, 38, func(d *codec.Reader, l *Lock) {
		l.Range, l.Kind = base.RangeID(d.Uvarint()), LockKind(d.Uvarint())
		d.Holder(&l.Holder)
	})
	return d.End("Locks")
}

func (x *PartsRequest) appendPositional(b []byte) []byte {
	return codec.AppendList(b, x.Parts, func(b []byte, p *twophase.Probe) []byte {
		return codec.AppendBytes(codec.AppendAttempt(b, p.Attempt), p.Anchor)
	})
}

func (x *PartsRequest) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Parts = codec.List(&d, 17, func(d *codec.Reader, p *twophase.Probe) {
		p.Attempt, p.Anchor = d.Attempt(), d.Bytes()
	})
	return d.End("PartsRequest")
}

func (x *Parts) appendPositional(b []byte) []byte {
	return codec.AppendList(b, x.List, func(b []byte, p *Part) []byte {
		return twophase.AppendParts(codec.AppendNumbers(b, uint64(p.Range), uint64(p.State)), p.Parts)
	})
}

func (x *Parts) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.List = codec.List(&d, 3, func(d *codec.Reader, p *Part) {
		p.Range, p.State, p.Parts = base.RangeID(d.Uvarint()), twophase.State(d.Uvarint()), twophase.ReadParts(d)
	})
	return d.End("Parts")
}

func (x *PushStatusRequest) appendPositional(b []byte) []byte {
	return codec.AppendNumbers(b, uint64(x.Topic), uint64(x.Group))
}

func (x *PushStatusRequest) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Topic, x.Group = base.TopicID(d.Uvarint()), base.GroupID(d.Uvarint())
	return d.End("PushStatusRequest")
}

func (x *PushStatus) appendPositional(b []byte) []byte {
	b = binary.AppendUvarint(codec.AppendBool(b, x.Running), x.Version)
	return codec.AppendBytes(binary.AppendVarint(b, x.SinceMS), x.Cause)
}

func (x *PushStatus) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Running, x.Version, x.SinceMS, x.Cause = d.Bool(), d.Uvarint(), d.Varint(), d.Text()
	return d.End("PushStatus")
}

func (x *SnapshotRequest) appendPositional(b []byte) []byte {
	return binary.BigEndian.AppendUint64(binary.AppendUvarint(b, uint64(x.Replica)), uint64(x.Instance))
}

func (x *SnapshotRequest) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Replica, x.Instance = base.ReplicaID(d.Uvarint()), d.Instance()
	return d.End("SnapshotRequest")
}

func (x *BackupHold) appendPositional(b []byte) []byte {
	return codec.AppendSpans(codec.AppendNumbers(b, x.Backup, uint64(x.DurationMS)), x.Exclude)
}

func (x *BackupHold) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Backup, x.DurationMS = d.Uvarint(), d.Uint32()
	x.Exclude = d.Spans()
	return d.End("BackupHold")
}

func (x *BackupHeld) appendPositional(b []byte) []byte {
	return codec.AppendList(b, x.Ranges, func(b []byte, r *HeldRange) []byte {
		return codec.AppendBytes(codec.AppendSpan(binary.AppendUvarint(b, uint64(r.Range)), r.Span), r.Reason)
	})
}

func (x *BackupHeld) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Ranges = codec.List(&d, 4, func(d *codec.Reader, r *HeldRange) {
		r.Range, r.Span, r.Reason = base.RangeID(d.Uvarint()), d.Span(), d.Text()
	})
	return d.End("BackupHeld")
}

func (x *BackupTake) appendPositional(b []byte) []byte {
	return codec.AppendNumbers(b, x.Backup, uint64(x.At))
}

func (x *BackupTake) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Backup, x.At = d.Uvarint(), base.Timestamp(d.Uvarint())
	return d.End("BackupTake")
}

func (x *BackupTaken) appendPositional(b []byte) []byte {
	return codec.AppendList(binary.AppendUvarint(b, uint64(x.Pause)), x.Ranges, func(b []byte, r *SavedRange) []byte {
		b = codec.AppendSpan(binary.AppendUvarint(b, uint64(r.Range)), r.Span)
		b = codec.AppendNumbers(b, uint64(r.Keyspace), uint64(r.Topic), r.Applied.Index, r.Applied.Term,
			uint64(r.GCThreshold))
		return codec.AppendList(b, r.Gaps, command.AppendGap)
	})
}

func (x *BackupTaken) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Pause = time.Duration(d.Uvarint())
	x.Ranges = codec.List(&d, 9, func(d *codec.Reader, r *SavedRange) {
		r.Range, r.Span, r.Keyspace, r.Topic = base.RangeID(d.Uvarint()), d.Span(), base.KeyspaceID(d.Uvarint()),
			base.TopicID(d.Uvarint())
		r.Applied, r.GCThreshold = base.LogMark{Index: d.Uvarint(), Term: d.Uvarint()}, base.Timestamp(d.Uvarint())
		r.Gaps = codec.List(d, 2, command.ReadGap)
	})
	return d.End("BackupTaken")
}

func (x *BackupRead) appendPositional(b []byte) []byte {
	b = binary.AppendUvarint(codec.AppendBytes(binary.AppendUvarint(b, x.Backup), x.From), uint64(x.Bytes))
	return codec.AppendBool(codec.AppendBytes(b, x.Known), x.NoThrottle)
}

func (x *BackupRead) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Backup, x.From, x.Bytes, x.Known, x.NoThrottle = d.Uvarint(), d.Bytes(), d.Uint32(), d.Bytes(), d.Bool()
	return d.End("BackupRead")
}

func (x *BackupEnd) appendPositional(b []byte) []byte { return binary.AppendUvarint(b, x.Backup) }

func (x *BackupEnd) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Backup = d.Uvarint()
	return d.End("BackupEnd")
}

func appendRestored(b []byte, r *Restored) []byte {
	b = codec.AppendBytes(codec.AppendNumbers(b, uint64(r.Keyspace), uint64(r.Topic)), r.Name)
	return codec.AppendList(b, r.Groups, catalogue.AppendGroup)
}

func readRestored(d *codec.Reader, r *Restored) {
	r.Keyspace, r.Topic, r.Name = base.KeyspaceID(d.Uvarint()), base.TopicID(d.Uvarint()), d.Text()
	r.Groups = codec.List(d, 10, catalogue.ReadGroup)
}

func (x *ReplicaCreate) appendPositional(b []byte) []byte {
	b = codec.AppendBool(codec.AppendRange(b, &x.Descriptor), x.Campaign)
	return binary.AppendUvarint(b, uint64(x.AsOf))
}

func (x *ReplicaCreate) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	d.Range(&x.Descriptor)
	x.Campaign = d.Bool()
	x.AsOf = base.Timestamp(d.Uvarint())
	return d.End("ReplicaCreate")
}

func (x *Fence) appendPositional(b []byte) []byte { return binary.AppendUvarint(b, x.Epoch) }

func (x *Fence) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	x.Epoch = d.Uvarint()
	return d.End("Fence")
}

func (x *ReplicaRemove) appendPositional(b []byte) []byte {
	return codec.AppendNumbers(b, uint64(x.Range), uint64(x.Replica))
}

func (x *ReplicaRemove) decodePositional(b []byte) error {
	d := codec.NewReader(b)
	decodeRemove(&d, x)
	return d.End("ReplicaRemove")
}

func decodeRemove(d *codec.Reader, x *ReplicaRemove) {
	x.Range = base.RangeID(d.Uvarint())
	x.Replica = base.ReplicaID(d.Uvarint())
}
