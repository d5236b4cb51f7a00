package bootstrap

import (
	"crypto/rand"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Identity says durably which member of which cluster a node is. The log store has its record, and
// a copy stands beside the stores in case they are lost. A node accepts one cluster in its life
// (R7). Nobody changes an Identity once others can see it.
type Identity struct {
	Node      base.NodeID
	Instance  base.InstanceID
	Directory uint64 // see base.Incarnation
	Starts    uint64 // 0: the instance is new and has no stores yet
	Bootstrap catalogue.Bootstrap
	// Founded says that the node's first replicas were created; from then on the
	// catalogue alone says which ranges it holds.
	Founded bool
	// Known are the cluster's nodes as this one last heard of them, to reach them after a
	// restart.
	Known []base.NodeDescriptor
	// System is the system range as this node last heard of it, for the same reason.
	System base.RangeDescriptor
	// Closed says that access was on when this node last heard of it, or that it never has. Then it
	// answers no client before it hears of it again.
	Closed bool
	// FormedClosed says that the cluster was formed with access on.
	FormedClosed bool
}

// incarnation returns the start of the node that the identity is from.
func (id *Identity) incarnation() base.Incarnation {
	return base.Incarnation{Directory: id.Directory, Starts: id.Starts}
}

// newIdentity makes a member of a node that has no identity yet. known are the cluster's nodes as
// another member knows them.
func newIdentity(
	node base.NodeID, instance base.InstanceID, b catalogue.Bootstrap, known []base.NodeDescriptor,
) *Identity {
	return &Identity{
		Node: node, Instance: instance, Directory: 1, Starts: 1, Bootstrap: b, Known: known, System: b.System(),
	}
}

// instance returns the id of the data directory's instance; an empty directory gets one now.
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

// Renew makes a new instance of a node whose stores were set aside: the same node, that remembers
// nothing. The cluster replaces the replicas of the instance before.
func Renew(d *datadir.Dir) error {
	id, err := SavedIdentity(d)
	if err != nil {
		return err
	}
	id.Instance, id.Directory, id.Starts = newInstance(), id.Directory+1, 0
	id.Founded = true // the replicas that the cluster was formed with are lost, not to be created again
	if err := d.SaveInstance(id.Instance); err != nil {
		return err
	}
	return d.SaveIdentity(id.Encode())
}

// SavedIdentity reads the copy of the identity that stands beside the stores. It returns nil if
// there is none.
func SavedIdentity(d *datadir.Dir) (*Identity, error) { return identityIn(d.Identity()) }

// identityIn returns the identity in a record that was looked up; nil if there is none.
func identityIn(record []byte, ok bool, err error) (*Identity, error) {
	if err != nil || !ok {
		return nil, err
	}
	return decodeIdentity(record)
}

// identityFormat is the version of the node record's format. On disk; it only goes up.
const identityFormat = 1

// Encode returns the node record.
func (id *Identity) Encode() []byte {
	b := binary.AppendUvarint([]byte{identityFormat}, uint64(id.Node))
	b = binary.BigEndian.AppendUint64(b, uint64(id.Instance))
	b = binary.AppendUvarint(binary.AppendUvarint(b, id.Directory), id.Starts)
	b = codec.AppendBool(catalogue.AppendBootstrap(b, &id.Bootstrap), id.Founded)
	b = codec.AppendRange(codec.AppendList(b, id.Known, codec.AppendNode), &id.System)
	if id.Closed || id.FormedClosed { // only versions of command.AccessLevel read it
		b = codec.AppendBool(b, id.Closed)
	}
	if id.FormedClosed {
		b = codec.AppendBool(b, true)
	}
	return b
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
	for _, flag := range [...]*bool{&id.Closed, &id.FormedClosed} {
		if r.Len() > 0 {
			if *flag = r.Bool(); r.Len() == 0 && !*flag {
				r.Fail("it ends with something that does not hold")
			}
		}
	}
	if err := r.End("the node record"); err != nil {
		return nil, err
	}
	if err := id.Bootstrap.Check(); err != nil || id.Node == 0 {
		return nil, fault.New(fault.Corrupt, "the node record is of node %d of a cluster that does not add up", id.Node)
	}
	return id, nil
}

// save keeps the identity in the log store, then beside the stores. Because of that order,
// a copy without a record means that the log store was lost.
func (id *Identity) save(s *logstore.Store, d *datadir.Dir) error {
	record := id.Encode()
	b := s.NewBatch()
	b.SetNode(record)
	if err := b.Commit(true); err != nil {
		return err
	}
	return d.SaveIdentity(record)
}

// newBootstrap returns the first records of a new cluster. Its nodes get their ids in order.
func newBootstrap(nodes []base.NodeDescriptor) (catalogue.Bootstrap, error) {
	b := catalogue.Bootstrap{Nodes: nodes}
	if _, err := rand.Read(b.Cluster[:]); err != nil {
		return b, fault.Wrap(fault.Internal, err, "no randomness for a cluster id")
	}
	for i := range b.Nodes {
		b.Nodes[i].Node = base.NodeID(i + 1)
	}
	return b, nil
}
