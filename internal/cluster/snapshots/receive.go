package snapshots

import (
	"maps"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// arrivals keeps the snapshots that are being received, one a range.
type arrivals struct {
	mu     sync.Mutex
	ranges map[base.RangeID]*incoming
}

// incoming is a snapshot that is being received. It implements replica.Installer.
type incoming struct {
	id         uint64
	from       base.NodeID
	mark       base.LogMark
	lastFileAt clock.Mono     // when the last file came; the book's mu guards it
	state      *command.State // nil until the last file has come; the book's mu guards it

	adding sync.Mutex // a sender that gave up on a file may begin again while it is staged
	files  *statestore.Installer
}

// add stages a file.
func (in *incoming) add(f statestore.File) error {
	in.adding.Lock()
	defer in.adding.Unlock()
	return in.files.Add(f)
}

// Install makes the snapshot and the state record visible and durable, atomically.
func (in *incoming) Install(stateRecord []byte) error { return in.files.Install(stateRecord) }

// Abort drops the staged files. It waits for a file that is being staged.
func (in *incoming) Abort() {
	in.adding.Lock()
	defer in.adding.Unlock()
	in.files.Abort()
}

// begin returns the snapshot that a file belongs to; nil if its first file did not come. The
// first file of another snapshot takes the place of one that is being received.
func (b *arrivals) begin(now clock.Mono, states *statestore.Store, from base.NodeID, m *wire.SnapshotFile) *incoming {
	b.mu.Lock()
	in := b.ranges[m.Range]
	var stale *incoming
	if in != nil && (in.id != m.ID || in.from != from || m.Seq == 0) {
		in, stale = nil, in
		delete(b.ranges, m.Range)
	}
	if in == nil && m.Seq == 0 {
		in = &incoming{id: m.ID, from: from, mark: m.Meta.Mark, files: states.NewInstaller(m.Range)}
		b.ranges[m.Range] = in
	}
	if in != nil {
		in.lastFileAt = now
	}
	b.mu.Unlock()
	if stale != nil {
		stale.Abort() // may wait for a disk, so not while others need the book
	}
	return in
}

// drop aborts some of the snapshots.
func (b *arrivals) drop(which func(base.RangeID, *incoming) bool) {
	b.mu.Lock()
	var dropped []*incoming
	for _, r := range slices.Sorted(maps.Keys(b.ranges)) {
		if in := b.ranges[r]; which(r, in) {
			dropped = append(dropped, in)
			delete(b.ranges, r)
		}
	}
	b.mu.Unlock()
	for _, in := range dropped {
		in.Abort()
	}
}

// abandonTimeout is how long after its last file a snapshot counts as given up: longer than a sender
// repeats a file.
const abandonTimeout = 2 * maxFileAttempts * (fileTimeout + fileRetryDelay)

// Tidy deletes the files of snapshots whose senders have fallen silent. Call it now and then.
func (s *Snapshots) Tidy() {
	now := s.opts.Clock.Mono()
	s.incoming.drop(func(_ base.RangeID, in *incoming) bool { return in.lastFileAt.Add(abandonTimeout) < now })
}

// take takes a complete snapshot from the book; nil if it is not here.
func (b *arrivals) take(r base.RangeID, mark base.LogMark) *incoming {
	b.mu.Lock()
	defer b.mu.Unlock()
	in := b.ranges[r]
	if in == nil || in.mark != mark || in.state == nil {
		return nil
	}
	delete(b.ranges, r)
	return in
}

// expect says why a snapshot is of no use here, before the rest of it comes.
func (s *Snapshots) expect(m *wire.SnapshotFile) error {
	if s.store.Replica(m.Range) != nil || m.Seq > 0 {
		return nil
	}
	st, err := command.DecodeState(m.State)
	if err != nil {
		return err
	}
	return s.store.Expect(st, m.To)
}

// receive takes a file. If it refuses one, the sender gives up the whole snapshot, and so does this
// node.
func (s *Snapshots) receive(from base.NodeID, c *wire.Call) error {
	var m wire.SnapshotFile
	err := m.Decode(c.Body)
	if err == nil {
		err = s.takeFile(from, &m)
	}
	// a late copy of an earlier file is invalid, and the sender does not ask for it
	if err != nil && fault.KindOf(err) != fault.Invalid {
		s.incoming.drop(func(r base.RangeID, in *incoming) bool {
			return r == m.Range && in.from == from && in.id == m.ID
		})
	}
	return err
}

// takeFile stages a file of a snapshot.
func (s *Snapshots) takeFile(from base.NodeID, m *wire.SnapshotFile) error {
	if err := s.expect(m); err != nil {
		return err
	}
	if err := s.store.DiskScarce(m.Range); err != nil {
		return err
	}
	in := s.incoming.begin(s.opts.Clock.Mono(), s.opts.States, from, m)
	if in == nil {
		return fault.New(fault.Invalid, "file %d of a snapshot came without its beginning", m.Seq)
	}
	if err := in.add(statestore.File{Seq: m.Seq, Last: m.Last, Data: m.File, Sum: m.Sum}); err != nil {
		return err
	}
	s.opts.Observe.Repaired(observe.Repair{By: observe.BySnapshot, Bytes: len(m.File)})
	if !m.Last {
		return nil
	}
	st, err := command.DecodeState(m.State)
	if err != nil {
		return err
	}
	s.incoming.mu.Lock()
	defer s.incoming.mu.Unlock()
	in.state = st
	return nil
}

// Arrived takes the message that follows the files of a snapshot. It hands the snapshot to the
// range's replica. If there is none, the replica begins with it.
func (s *Snapshots) Arrived(m *replication.Message) {
	in := s.incoming.take(m.Range, m.Snapshot.Mark)
	if in == nil {
		return // the sender will try again
	}
	if s.store.Replica(m.Range) == nil {
		s.opts.After(0, func() { s.store.Begin(in.state, m.To, in) })
		return
	}
	s.store.Submit(m.Range, &replica.SnapshotArrived{Message: *m, State: in.state, Files: in.files})
}
