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

// arrivals tracks the snapshots that are being received, at most one per range.
type arrivals struct {
	mu     sync.Mutex
	ranges map[base.RangeID]*incoming
}

// incoming is a snapshot that is being received. It implements replica.Installer.
type incoming struct {
	id      uint64
	from    base.NodeID
	mark    base.LogMark
	heardAt clock.Mono     // when the most recent file or keepalive arrived; guarded by arrivals.mu
	state   *command.State // nil until the final file has arrived; guarded by arrivals.mu

	// The mutex `adding` is held while a received file is staged. Calls can overlap: a sender whose
	// call has timed out might resend the file or restart the snapshot while the first call is
	// still running.
	adding sync.Mutex
	files  *statestore.Installer
}

// add writes a received file to the snapshot's staging area.
func (in *incoming) add(f statestore.File) error {
	in.adding.Lock()
	defer in.adding.Unlock()
	return in.files.Add(f)
}

// Install atomically installs the snapshot's data and the range's state record, and makes both
// durable.
func (in *incoming) Install(stateRecord []byte, remnants ...*command.State) error {
	return in.files.Install(stateRecord, remnants...)
}

// Abort drops the staged files. If a file is being staged, Abort first waits for that to finish.
func (in *incoming) Abort() {
	in.adding.Lock()
	defer in.adding.Unlock()
	in.files.Abort()
}

// live reports whether the sender has shown a sign of life recently. The caller must hold
// arrivals.mu.
func (in *incoming) live(now clock.Mono) bool { return now < in.heardAt.Add(maxSilence) }

var errRival error = fault.New(fault.Busy, "the node is already receiving another snapshot of the range")

// begin returns the incoming snapshot that the file m belongs to.
//
// A range can receive only one snapshot at a time. A new transfer replaces the current one only if
// that one's sender has fallen silent, or has itself started the new transfer.
func (b *arrivals) begin(
	now clock.Mono, states *statestore.Store, from base.NodeID, m *wire.SnapshotFile,
) (*incoming, error) {
	var replaced *incoming
	defer func() {
		if replaced != nil {
			replaced.Abort() // may block on the disk, so it runs without b.mu
		}
	}()
	b.mu.Lock()
	defer b.mu.Unlock()
	in := b.ranges[m.Range]
	switch {
	case in != nil && in.from == from && in.id == m.ID && in.mark == m.Meta.Mark:
	case m.Seq > 0:
		return nil, fault.New(fault.Invalid,
			"file %d of a snapshot arrived, but the snapshot's first file was not received or has been discarded",
			m.Seq)
	case in != nil && in.live(now) && (in.from != from || in.id > m.ID):
		return nil, errRival
	default:
		replaced = in
		in = &incoming{id: m.ID, from: from, mark: m.Meta.Mark, files: states.NewInstaller(m.Range)}
		b.ranges[m.Range] = in
	}
	in.heardAt = now
	return in, nil
}

// keepAlive notes that a sender is still working on a snapshot.
func (b *arrivals) keepAlive(now clock.Mono, r base.RangeID, from base.NodeID, id uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if in := b.ranges[r]; in != nil && in.from == from && in.id == id {
		in.heardAt = now
	}
}

// drop aborts each incoming snapshot for which the function `which` returns true.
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

// abandonTimeout is how long an incomplete snapshot is kept after its most recent file arrived. It
// is longer than the time that a sender spends retrying one file.
const abandonTimeout = 2 * maxFileAttempts * (fileTimeout + fileRetryDelay)

// Tidy deletes the staged files of snapshots whose senders have stopped sending. Call it
// periodically.
func (s *Snapshots) Tidy() {
	now := s.opts.Clock.Mono()
	s.incoming.drop(func(_ base.RangeID, in *incoming) bool { return in.heardAt.Add(abandonTimeout) < now })
}

// Receiving reports whether a snapshot of the range is arriving, and its sender seems to be alive.
func (s *Snapshots) Receiving(r base.RangeID) bool {
	s.incoming.mu.Lock()
	defer s.incoming.mu.Unlock()
	in := s.incoming.ranges[r]
	return in != nil && in.live(s.opts.Clock.Mono())
}

// maxSilence is how long a transfer counts as live without a file or a keepalive.
const maxSilence = 3 * keepaliveInterval

// take removes and returns the snapshot of range r that was taken at log position `mark`. It
// returns nil unless that snapshot has been received completely.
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

// expect checks that this node is able to create the replica for an incoming snapshot. This avoids
// transferring a snapshot that cannot be used. The check runs only for the snapshot's first file,
// and only if the replica does not exist yet.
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

// receive handles one snapshot file. If it rejects the file, the sender abandons the whole
// snapshot, so receive discards the files staged so far.
func (s *Snapshots) receive(from base.NodeID, c *wire.Call) error {
	var m wire.SnapshotFile
	err := m.Decode(c.Body)
	if err == nil {
		err = s.takeFile(from, &m)
	}
	// Discard the staged files after any error except Invalid. An Invalid error can come from a
	// delayed duplicate of an earlier file. The sender ignores the response to that duplicate, so
	// the transfer can still succeed.
	if err != nil && fault.KindOf(err) != fault.Invalid {
		s.incoming.drop(func(r base.RangeID, in *incoming) bool {
			return r == m.Range && in.from == from && in.id == m.ID
		})
	}
	return err
}

// takeFile adds a received file to the staging area of its snapshot.
func (s *Snapshots) takeFile(from base.NodeID, m *wire.SnapshotFile) error {
	if err := s.expect(m); err != nil {
		return err
	}
	if err := s.store.DiskScarce(m.Range); err != nil {
		return err
	}
	in, err := s.incoming.begin(s.opts.Clock.Mono(), s.opts.States, from, m)
	if err != nil {
		return err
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

// Arrived handles the replication message that completes a snapshot transfer, after all files have
// been received. It passes the snapshot to the range's replica. If this node has no such replica,
// Arrived creates one from the snapshot.
func (s *Snapshots) Arrived(m *replication.Message) {
	in := s.incoming.take(m.Range, m.Snapshot.Mark)
	if in == nil {
		return // the sender will retry
	}
	if s.store.Replica(m.Range) == nil {
		s.opts.After(0, func() { s.store.Begin(in.state, m.To, in) })
		return
	}
	s.store.Submit(m.Range, &replica.SnapshotArrived{Message: *m, State: in.state, Files: in.files})
}
