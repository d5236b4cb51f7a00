package bootstrap

import (
	"crypto/rand"
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Identity durably records a node's ID and the cluster that the node belongs to. A node joins only
// one cluster in its lifetime (R7). The record is kept in the log store, with a copy in a separate
// file in case the stores are lost. Do not modify an Identity after sharing it.
type Identity struct {
	Node      base.NodeID
	Instance  base.InstanceID
	Directory uint64 // starts at 1, and increases each time the node loses its data and gets a new instance ID
	Starts    uint64 // number of process starts since the data directory got its instance ID; 0 until the stores exist
	Bootstrap catalogue.Bootstrap
	// Founded is set once a founder has created its initial replicas, or a node that has joined
	// later has learned the cluster's level. From then on, only the catalogue determines which
	// ranges the node holds.
	Founded bool
	// Known is the last known list of the cluster's nodes, used to reach them after a restart.
	Known []base.NodeDescriptor
	// System is the last known descriptor of the system range, used to reach it after a restart.
	System base.RangeDescriptor
	// AccessControl is set if access control was enabled when this node last checked, or if the
	// node has never checked. A node that starts with this flag set serves no clients until it has
	// received the current users and permissions.
	AccessControl bool
	// FormedWithAccessControl is set if the cluster was formed with access control enabled.
	FormedWithAccessControl bool
	// AwaitsRestore is set in a cluster that was formed for a restore, until this node has learned
	// that the wait has ended.
	AwaitsRestore bool
}

// IsFounder reports whether the node, with its present data, has formed the cluster.
func (id *Identity) IsFounder() bool {
	return slices.ContainsFunc(id.Bootstrap.Nodes, func(n base.NodeDescriptor) bool {
		return n.Node == id.Node && n.Instance == id.Instance
	})
}

// HasPeers reports whether the node has ever known another node.
func (id *Identity) HasPeers() bool { return len(id.Bootstrap.Nodes) > 1 || len(id.Known) > 1 }

// incarnation identifies the process run that wrote this Identity. Each start of the node has a
// different incarnation.
func (id *Identity) incarnation() base.Incarnation {
	return base.Incarnation{Directory: id.Directory, Starts: id.Starts}
}

// newIdentity returns the identity of a node that joins a cluster for the first time. The argument
// `known` is the node list that an existing member of the cluster has reported.
func newIdentity(
	node base.NodeID, instance base.InstanceID, b catalogue.Bootstrap, known []base.NodeDescriptor,
) *Identity {
	return &Identity{
		Node: node, Instance: instance, Directory: 1, Starts: 1, Bootstrap: b, Known: known, System: b.System(),
	}
}

// instance returns the instance ID stored in the data directory. For an empty directory, it
// generates and stores one.
func instance(d *datadir.Dir) (base.InstanceID, error) {
	id, err := d.Instance()
	if id != 0 || err != nil {
		return id, err
	}
	id = newInstance()
	return id, d.SaveInstance(id)
}

func newInstance() base.InstanceID {
	var b [8]byte
	_, _ = rand.Read(b[:]) // never fails
	return base.InstanceID(max(1, binary.BigEndian.Uint64(b[:])))
}

// Renew gives a node a new instance ID, after the node's stores were set aside (quarantined). The
// node keeps its node ID, but the new instance ID tells the cluster that its data is gone. The
// cluster then replaces the replicas that the node held before.
func Renew(d *datadir.Dir) error {
	id, err := SavedIdentity(d)
	if err != nil {
		return err
	}
	id.Instance, id.Directory, id.Starts = newInstance(), id.Directory+1, 0
	id.Founded = true // otherwise the node would recreate the cluster's initial replicas, without their data
	if err := d.SaveInstance(id.Instance); err != nil {
		return err
	}
	return d.SaveIdentity(id.Encode())
}

// SavedIdentity reads the copy of the identity that is kept outside the stores. It returns nil if
// there is none.
func SavedIdentity(d *datadir.Dir) (*Identity, error) { return identityIn(d.Identity()) }

// LoggedIdentity reads the identity in the log store. It returns nil if there is none.
func LoggedIdentity(log *logstore.Store) (*Identity, error) { return identityIn(log.Node()) }

// identityIn takes the three results of a record lookup, and decodes the record as an Identity. It
// returns nil if the record does not exist.
func identityIn(record []byte, ok bool, err error) (*Identity, error) {
	if err != nil || !ok {
		return nil, err
	}
	return decodeIdentity(record)
}

// identityFormat is the version of the encoding of an Identity. It is stored on disk and must never
// decrease.
const identityFormat = 1

// Encode returns the identity in the form in which it is stored on disk.
func (id *Identity) Encode() []byte {
	b := binary.AppendUvarint([]byte{identityFormat}, uint64(id.Node))
	b = binary.BigEndian.AppendUint64(b, uint64(id.Instance))
	b = binary.AppendUvarint(binary.AppendUvarint(b, id.Directory), id.Starts)
	b = codec.AppendBool(catalogue.AppendBootstrap(b, &id.Bootstrap), id.Founded)
	b = codec.AppendRange(codec.AppendList(b, id.Known, codec.AppendNode), &id.System)
	// Omit the trailing flags that are not set, because earlier releases cannot read them.
	flags := id.optionalFlags()
	for len(flags) > 0 && !*flags[len(flags)-1] {
		flags = flags[:len(flags)-1]
	}
	for _, flag := range flags {
		b = codec.AppendBool(b, *flag)
	}
	return b
}

// optionalFlags returns the fields that end the record, in the order of their encoding.
func (id *Identity) optionalFlags() []*bool {
	return []*bool{&id.AccessControl, &id.FormedWithAccessControl, &id.AwaitsRestore}
}

// membership returns the message that makes another node a member of this node's cluster.
func (id *Identity) membership(node base.NodeID, known []base.NodeDescriptor) *membership {
	return &membership{
		Node: node, Bootstrap: id.Bootstrap, Known: known, Closed: id.FormedWithAccessControl,
		AwaitsRestore: id.AwaitsRestore,
	}
}

func decodeIdentity(record []byte) (*Identity, error) {
	r := codec.NewReader(record)
	r.Format(identityFormat, "the node record")
	id := &Identity{Node: base.NodeID(r.Uvarint())}
	id.Instance = r.Instance()
	id.Directory, id.Starts = r.Uvarint(), r.Uvarint()
	catalogue.ReadBootstrap(&r, &id.Bootstrap)
	id.Founded, id.Known = r.Bool(), codec.List(&r, codec.MinNode, (*codec.Reader).Node)
	r.Range(&id.System)
	for _, flag := range id.optionalFlags() {
		if r.Len() > 0 {
			if *flag = r.Bool(); r.Len() == 0 && !*flag {
				r.Fail("the record's last optional flag is false and should have been omitted")
			}
		}
	}
	if err := r.End("the node record"); err != nil {
		return nil, err
	}
	if err := id.Bootstrap.Check(); err != nil || id.Node == 0 {
		return nil, fault.New(fault.Corrupt,
			"the node record of node %d has an invalid node ID or cluster configuration", id.Node)
	}
	return id, nil
}

// save writes the identity first to the log store, and then to the IDENTITY file in the data
// directory. The order matters. If a node later finds the file but no record in the log store, it
// knows that the log store was lost.
func (id *Identity) save(s *logstore.Store, d *datadir.Dir) error {
	record := id.Encode()
	b := s.NewBatch()
	b.SetNode(record)
	if err := b.Commit(true); err != nil {
		return err
	}
	return d.SaveIdentity(record)
}

// newBootstrap returns the initial configuration of a new cluster. It assigns node IDs in list
// order, starting at 1.
func newBootstrap(nodes []base.NodeDescriptor) (catalogue.Bootstrap, error) {
	b := catalogue.Bootstrap{Nodes: nodes}
	if _, err := rand.Read(b.Cluster[:]); err != nil {
		return b, fault.Wrap(fault.Internal, err, "cannot generate a random cluster ID")
	}
	for i := range b.Nodes {
		b.Nodes[i].Node = base.NodeID(i + 1)
	}
	return b, nil
}
