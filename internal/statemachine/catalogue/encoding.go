package catalogue

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Table encodes and decodes the records of one catalogue table. An encoded record is a format
// version followed by the fields. Records are stored on disk, so to change the fields, increase the
// format version and keep decoding the previous one.
type Table[T any] struct {
	format      byte
	description string
	append      func([]byte, *T) []byte
	read        func(*codec.Reader, *T)
	// addedBytes lets Decode read records of the previous format, which lack some trailing fields.
	// Decode pads such a record with this many zero bytes, so that the missing fields decode as
	// empty. 0 means that no previous format is supported.
	addedBytes int
}

// These are the tables of the catalogue.
var (
	ClusterTable     = Table[Cluster]{1, "the cluster's record", appendCluster, readCluster, 0}
	CounterTable     = Table[Counters]{1, "the record of counters", appendCounters, readCounters, 0}
	KeyspaceTable    = Table[Keyspace]{3, "a keyspace's record", appendKeyspace, readKeyspace, 2}
	GCThresholdTable = Table[GCThreshold]{1, "a keyspace's GC threshold record", appendGCThreshold, readGCThreshold, 0}
	NodeTable        = Table[Node]{2, "a node's record", AppendNode, ReadNode, 2}
	RangeTable       = Table[base.RangeDescriptor]{1, "a range's record", codec.AppendRange, (*codec.Reader).Range, 0}
	TopicTable       = Table[Topic]{3, "a topic's record", appendTopicRecord, readTopicRecord, 0}
	GroupTable       = Table[Group]{2, "a group's record", AppendGroup, ReadGroup, 0}
	DrainTable       = Table[Drain]{1, "the record of a drain", appendDrain, readDrain, 0}
	DeletionTable    = Table[Deletion]{1, "the record of a deletion", appendDeletion, readDeletion, 0}
	SettingTable     = Table[Setting]{1, "the record of a setting", appendSetting, readSetting, 0}
	MoveTable        = Table[Move]{2, "the record of a move", AppendMove, ReadMove, 1}
	RulesTable       = Table[rbac.Rules]{1, "the access control record", rbac.AppendRules, rbac.ReadRules, 0}
	UserTable        = Table[rbac.User]{1, "a user's record", rbac.AppendUser, rbac.ReadUser, 0}
	RoleTable        = Table[rbac.Role]{1, "a role's record", rbac.AppendRole, rbac.ReadRole, 0}
	TokenTable       = Table[rbac.Token]{1, "a token's record", rbac.AppendToken, rbac.ReadToken, 0}
)

// Extended is the byte with which Mark starts a record in a backup. A release that expects fewer
// marks reads it as an unknown format version, so it rejects the restore before that starts, even
// if its own command line has written the backup. TopicTable, KeyspaceTable and GroupTable must
// never use this version.
const Extended = 128

// Encode returns the value of a record.
func (t *Table[T]) Encode(record *T) []byte { return t.append([]byte{t.format}, record) }

// Decode decodes a record from its stored value. Byte slices in the result share memory with the
// argument. An error has the kind Unimplemented if the format version is unknown, and Corrupt
// otherwise.
func (t *Table[T]) Decode(value []byte) (T, error) {
	var record T
	if t.addedBytes > 0 && len(value) > 0 && value[0] == t.format-1 {
		value = slices.Concat([]byte{t.format}, value[1:], make([]byte, t.addedBytes))
	}
	r := codec.NewReader(value)
	r.Format(t.format, t.description)
	t.read(&r, &record)
	return record, r.End(t.description)
}

func appendCluster(b []byte, c *Cluster) []byte { return append(b, c.ID[:]...) }

func readCluster(r *codec.Reader, c *Cluster) { copy(c.ID[:], r.Take(uint64(len(c.ID)))) }

// AppendNode appends the encoding of a node. Catalogue records and network messages use the same
// encoding.
func AppendNode(b []byte, n *Node) []byte {
	return binary.AppendUvarint(codec.AppendBytes(codec.AppendNode(b, &n.NodeDescriptor), n.Locality), uint64(n.Level))
}

// ReadNode decodes a node record that AppendNode encoded.
func ReadNode(r *codec.Reader, n *Node) {
	r.Node(&n.NodeDescriptor)
	n.Locality, n.Level = base.Locality(r.Text()), r.Uint32()
}

func appendCounters(b []byte, c *Counters) []byte {
	return codec.AppendNumbers(b, uint64(c.Node), uint64(c.Range), uint64(c.Topic), uint64(c.Group))
}

func readCounters(r *codec.Reader, c *Counters) {
	c.Node, c.Range = base.NodeID(r.Uvarint()), base.RangeID(r.Uvarint())
	c.Topic, c.Group = base.TopicID(r.Uvarint()), base.GroupID(r.Uvarint())
}

// AppendKeyspace appends a keyspace, encoded for network messages. This encoding omits the history
// policy.
func AppendKeyspace(b []byte, k *Keyspace) []byte {
	b = codec.AppendBytes(binary.AppendUvarint(b, uint64(k.ID)), k.Name)
	b = binary.AppendVarint(append(b, byte(k.Protocol)), int64(k.Replicas))
	return AppendDomains(binary.AppendUvarint(b, k.SplitBytes), &k.Domains)
}

// ReadKeyspace decodes a keyspace that AppendKeyspace encoded.
func ReadKeyspace(r *codec.Reader, k *Keyspace) {
	k.ID, k.Name = base.KeyspaceID(r.Uvarint()), r.Text()
	k.Protocol, k.Replicas, k.SplitBytes = base.Protocol(r.Byte()), int(r.Varint()), r.Uvarint()
	ReadDomains(r, &k.Domains)
}

// appendKeyspace appends a keyspace's encoding, followed by its history policy and its quota. It
// omits trailing fields that are 0, so that versions of Almanac without them can read the record.
func appendKeyspace(b []byte, k *Keyspace) []byte {
	quota := k.QuotaBytes != 0 || k.FullBytes != 0 || k.Protected
	if b = AppendKeyspace(b, k); k.History != HistoryForever || k.SinceMS != 0 || quota {
		b = binary.AppendVarint(b, int64(k.History))
	}
	if k.SinceMS != 0 || quota {
		b = binary.AppendUvarint(b, uint64(k.SinceMS))
	}
	if quota {
		b = binary.AppendUvarint(b, k.QuotaBytes)
	}
	if k.FullBytes != 0 || k.Protected {
		b = binary.AppendUvarint(b, k.FullBytes)
	}
	if k.Protected {
		b = codec.AppendBool(b, true)
	}
	return b
}

func readKeyspace(r *codec.Reader, k *Keyspace) {
	if ReadKeyspace(r, k); r.Len() == 0 {
		return
	}
	k.History = History(r.Varint())
	nonEmpty := k.History != HistoryForever
	if r.Len() > 0 {
		k.SinceMS = int64(r.Uvarint())
		nonEmpty = k.SinceMS != 0
	}
	if r.Len() > 0 {
		k.QuotaBytes = r.Uvarint()
		nonEmpty = k.QuotaBytes != 0
	}
	if r.Len() > 0 {
		k.FullBytes = r.Uvarint()
		nonEmpty = k.FullBytes != 0
	}
	if r.Len() > 0 {
		k.Protected = r.Bool()
		nonEmpty = k.Protected
	}
	if !nonEmpty {
		r.Fail("the last optional field of the keyspace must not be 0")
	}
}

// AppendDomains appends the placement constraints of a policy.
func AppendDomains(b []byte, d *Domains) []byte {
	return codec.AppendBytes(codec.AppendBytes(b, d.In), d.LeadersIn)
}

// ReadDomains decodes the placement constraints that AppendDomains encoded.
func ReadDomains(r *codec.Reader, d *Domains) { d.In, d.LeadersIn = r.Text(), r.Text() }

// AppendMove appends the encoding of a replica move. Catalogue records and network messages use the
// same encoding.
func AppendMove(b []byte, m *Move) []byte {
	return append(codec.AppendNumbers(b, uint64(m.Range), uint64(m.From), uint64(m.To)), m.Position)
}

// ReadMove decodes a replica move that AppendMove encoded.
func ReadMove(r *codec.Reader, m *Move) {
	m.Range, m.From, m.To, m.Position = base.RangeID(r.Uvarint()), base.NodeID(r.Uvarint()),
		base.NodeID(r.Uvarint()), r.Byte()
}

func appendSetting(b []byte, s *Setting) []byte {
	return codec.AppendBytes(codec.AppendBytes(b, s.Name), s.Value)
}

func readSetting(r *codec.Reader, s *Setting) { s.Name, s.Value = r.Text(), r.Text() }

func appendDrain(b []byte, d *Drain) []byte {
	return codec.AppendBool(binary.AppendUvarint(b, uint64(d.Node)), d.OnlyLeaders)
}

func readDrain(r *codec.Reader, d *Drain) { d.Node, d.OnlyLeaders = base.NodeID(r.Uvarint()), r.Bool() }

func appendDeletion(b []byte, d *Deletion) []byte {
	return codec.AppendNumbers(b, uint64(d.Keyspace), uint64(d.Topic))
}

func readDeletion(r *codec.Reader, d *Deletion) {
	d.Keyspace, d.Topic = base.KeyspaceID(r.Uvarint()), base.TopicID(r.Uvarint())
}

func appendGCThreshold(b []byte, h *GCThreshold) []byte { return binary.AppendUvarint(b, uint64(h.At)) }

func readGCThreshold(r *codec.Reader, h *GCThreshold) { h.At = base.Timestamp(r.Uvarint()) }

// AppendTopic appends the encoding of a topic, without its protection.
func AppendTopic(b []byte, t *Topic) []byte {
	b = codec.AppendBytes(binary.AppendUvarint(b, uint64(t.ID)), t.Name)
	b = binary.AppendUvarint(b, uint64(t.Partitions))
	b = binary.AppendVarint(b, int64(t.Replicas))
	b = AppendDomains(append(b, byte(t.Protocol)), &t.Domains)
	return append(codec.AppendTopicPolicy(b, &t.Limits), byte(t.Known))
}

// ReadTopic reads a topic.
func ReadTopic(r *codec.Reader, t *Topic) {
	t.ID, t.Name, t.Partitions = base.TopicID(r.Uvarint()), r.Text(), r.Uint32()
	t.Replicas, t.Protocol = int(r.Varint()), base.Protocol(r.Byte())
	ReadDomains(r, &t.Domains)
	r.TopicPolicy(&t.Limits)
	t.Known = Knowledge(r.Byte())
}

// appendTopicRecord adds the protection only if it is set, so that earlier releases can read the
// records of other topics.
func appendTopicRecord(b []byte, t *Topic) []byte {
	b = AppendTopic(b, t)
	if t.Protected {
		b = codec.AppendBool(b, true)
	}
	return b
}

func readTopicRecord(r *codec.Reader, t *Topic) {
	ReadTopic(r, t)
	if r.Len() == 0 {
		return
	}
	t.Protected = r.Bool()
	if !t.Protected {
		r.Fail("the optional protection of a topic must be set when present")
	}
}

// AppendGroup appends the encoding of a consumer group. Catalogue records and network messages use
// the same encoding.
func AppendGroup(b []byte, g *Group) []byte {
	b = codec.AppendBytes(codec.AppendNumbers(b, uint64(g.ID), uint64(g.Topic)), g.Name)
	b = timeline.AppendPolicy(timeline.AppendStart(b, &g.Start), &g.Policy)
	b = append(codec.AppendBool(b, g.Ready), codec.Flag(groupDeleted, g.Deleted)|
		codec.Flag(groupPushes, g.Push != Push{})|codec.Flag(groupTrustsOffsets, g.TrustsOffsets))
	return AppendPush(b, &g.Push)
}

// These are the flags of an encoded group. A group without a push target has the same encoding as
// before feature level 4, when this byte was a boolean.
const (
	groupDeleted = 1 << iota
	groupPushes
	groupTrustsOffsets // requires feature level 10
)

// AppendPush appends the encoding of a push target, or nothing if it is zero. An empty URL and an
// empty secret, which earlier releases never write, announce a target with prefixes.
func AppendPush(b []byte, p *Push) []byte {
	if *p == (Push{}) {
		return b
	}
	if p.Prefixes != "" {
		b = codec.AppendBytes(append(b, 0, 0), string(p.Prefixes))
	}
	return codec.AppendBytes(codec.AppendBytes(b, p.URL), p.Secret)
}

// ReadPush decodes a push target that is not zero.
func ReadPush(r *codec.Reader) Push {
	p := Push{URL: r.Text(), Secret: r.Text()}
	if p != (Push{}) {
		return p
	}
	if p = (Push{Prefixes: WebhookPrefixes(r.Text()), URL: r.Text(), Secret: r.Text()}); p.Prefixes == "" {
		r.Fail("the optional push target must not be empty when present")
	}
	return p
}

// ReadGroup decodes a consumer group that AppendGroup encoded.
func ReadGroup(r *codec.Reader, g *Group) {
	g.ID, g.Topic, g.Name = base.GroupID(r.Uvarint()), base.TopicID(r.Uvarint()), r.Text()
	g.Start, g.Policy, g.Ready = timeline.ReadStart(r), timeline.ReadPolicy(r), r.Bool()
	flags := r.Byte()
	if flags > groupDeleted|groupPushes|groupTrustsOffsets {
		r.Fail("a group has the unknown flags %#x", flags)
	}
	g.TrustsOffsets = flags&groupTrustsOffsets != 0
	if g.Deleted, g.Push = flags&groupDeleted != 0, (Push{}); flags&groupPushes != 0 {
		g.Push = ReadPush(r)
	}
}

// AppendBootstrap appends the encoding of x to b.
func AppendBootstrap(b []byte, x *Bootstrap) []byte {
	return codec.AppendList(append(b, x.Cluster[:]...), x.Nodes, codec.AppendNode)
}

// ReadBootstrap decodes a Bootstrap that AppendBootstrap encoded.
func ReadBootstrap(r *codec.Reader, x *Bootstrap) {
	copy(x.Cluster[:], r.Take(uint64(len(x.Cluster))))
	x.Nodes = codec.List(r, codec.MinNode, (*codec.Reader).Node)
}
