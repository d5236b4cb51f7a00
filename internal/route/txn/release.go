package txn

import (
	"context"
	"errors"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

const (
	// maxReleases limits the leases whose keys a node releases at the same time.
	maxReleases = 32
	// releaseTimeout limits the work on one page of a lease's list.
	releaseTimeout = 10 * time.Second
	// releaseReadTimeout is how long a range may take to read those keys before it counts as down.
	releaseReadTimeout = 2 * time.Second
	// minHalvedBytes is the size of keys below which a page is not the reason why a range is busy.
	minHalvedBytes = 64 << 10
)

// releases is the queue of the leases whose keys this node must release. Transactions.mu guards it.
type releases struct {
	queue   [][]byte
	known   map[string]bool // the leases that are queued or in progress
	workers int
	down    map[base.RangeID]rangeHealth // the ranges that have not responded to their last read
}

// rangeHealth is what the workers that release keys know about a range.
type rangeHealth uint8

const (
	rangeUp   rangeHealth = iota // the range has no entry in releases.down
	rangeDown                    // the next worker that needs the range tries it again
	// rangeProbed means that a worker is trying the range again. The other workers skip the leases
	// with keys in that range, so that they remain free for the leases in healthy ranges.
	rangeProbed
)

// ReleaseKeys deletes the keys of an ending lease, or prunes the list of a live one, in the
// background. It does not block. After a failure, the leader of the lease's range calls it again.
func (t *Transactions) ReleaseKeys(leaseKey []byte) {
	t.mu.Lock()
	q := &t.releases
	if q.known[string(leaseKey)] {
		t.mu.Unlock()
		return
	}
	q.known[string(leaseKey)] = true
	q.queue = append(q.queue, leaseKey)
	start := q.workers < maxReleases
	if start {
		q.workers++
	}
	t.mu.Unlock()
	if start {
		t.wait(func(r Ranges) {
			for key := t.nextRelease(nil); key != nil; key = t.nextRelease(key) {
				t.release(r, key)
			}
		})
	}
}

// nextRelease marks a lease as done, and returns the next one. If there is none, the worker ends.
func (t *Transactions) nextRelease(done []byte) (next []byte) {
	t.mu.Lock()
	defer t.mu.Unlock()
	q := &t.releases
	delete(q.known, string(done))
	if len(q.queue) == 0 || t.router.Stopping() {
		q.workers--
		return nil
	}
	next = q.queue[0]
	q.queue[0] = nil
	q.queue = q.queue[1:]
	return next
}

// release makes one pass over the list of a lease. It stops at the first failure.
func (t *Transactions) release(r Ranges, leaseKey []byte) {
	pass := releasePass{t: t, r: r, read: wire.KeyLeasesRequest{Span: base.PointSpan(leaseKey), Limit: mvcc.MaxOps}}
	for !pass.done {
		var id base.RequestID
		assigned := t.router.AssignRequestID(&id)
		if !assigned {
			return
		}
		ctx, cancel := context.WithTimeout(t.background.ctx, releaseTimeout)
		err := t.contend(ctx, r, id, func() ([]base.Span, bool, error) { return pass.page(ctx, id) })
		cancel()
		if pass.shouldHalve(err) {
			pass.read.Limit = uint32(pass.entries / 2)
		} else if err != nil {
			return
		}
	}
}

// releasePass is the state of a pass over the list of a lease.
type releasePass struct {
	t              *Transactions
	r              Ranges
	read           wire.KeyLeasesRequest // reads the next page
	kept, examined uint64                // see lease.Release
	done           bool
	// pruned is set once the list of an ending lease has been pruned. A list of several pages is
	// pruned first, so that overwritten keys do not spread the deletes over several revisions.
	pruned bool

	entries, bytes int // the size of the current page
}

// shouldHalve reports whether a smaller page may succeed where the current one has failed.
func (p *releasePass) shouldHalve(err error) bool {
	// A page is too large if, for example, its keys lie in too many ranges.
	tooLarge := fault.KindOf(err) == fault.TooLarge
	overloads := p.bytes > minHalvedBytes && errors.Is(err, &fault.Error{Kind: fault.Busy})
	return p.entries > 1 && (tooLarge || overloads)
}

// page releases the next page of entries, in one transaction. After a conflict, it returns
// retry = true and the keys that it tried to write.
func (p *releasePass) page(ctx context.Context, id base.RequestID) (touched []base.Span, retry bool, err error) {
	// The snapshot comes first. The lease that is read next therefore had not been deleted at the
	// snapshot, and a key that carried its ID then does not belong to a later lease with that ID.
	_, snapshot, err := p.r.Range(ctx, nil, 0)
	if err != nil {
		return nil, false, err
	}
	found, err := p.r.ReadLeases(ctx, p.read)
	if err != nil {
		return nil, false, err
	}
	if len(found.Leases) == 0 || !found.Leases[0].NeedsRelease() {
		p.done = true
		return nil, false, nil
	}
	l := &found.Leases[0]
	if l.Granted > snapshot {
		return nil, true, fault.New(fault.Conflict, "lease %d was granted again", lease.ID(l.Key))
	}
	reads := make([]mvcc.Op, len(found.Entries))
	p.entries = len(reads)
	p.bytes = 0
	for i, e := range found.Entries {
		p.bytes += len(e.Key)
		reads[i] = mvcc.Op{Kind: mvcc.OpRange, Span: base.PointSpan(e.Key), Range: mvcc.RangeOptions{KeysOnly: true}}
	}
	current, err := p.readKeys(ctx, reads, snapshot)
	if err != nil {
		return nil, conflicts(err), err
	}
	onlyPage := p.read.From == nil && !found.More
	deletes := l.Ending && (p.pruned || onlyPage)
	u, release := p.plan(&found, reads, current, snapshot, deletes)

	// The keys go before their entries. After a failure in between, the next pass finds the entries
	// again, whereas a key without an entry would outlive its lease.
	if len(u.Writes) > 0 {
		if _, err := p.r.Commit(ctx, base.RequestAttempt{Request: id}, u, nil); err != nil {
			return u.Reads, conflicts(err), err
		}
	}
	if len(release.Keys) > 0 || release.Last {
		if _, err := p.r.ChangeLease(ctx, release); err != nil {
			return nil, false, err
		}
	}

	// The pass advances only here, so that a page that is repeated counts once.
	p.kept = release.Kept
	p.examined = release.Examined
	switch {
	case !release.Last:
		p.read.From = reads[len(reads)-1].Span.End
	case l.Ending && !deletes: // the list is pruned, so start over and delete the keys
		p.read.From = nil
		p.pruned = true
	default:
		p.done = true
	}
	return nil, false, nil
}

// plan returns the writes that release a page, and the operation that then removes its entries.
// Each entry has one of the reads, whose result at the snapshot is in `current`. Unless `deletes`
// is set, the keys that carry the lease stay, with their entries.
func (p *releasePass) plan(
	page *wire.KeyLeases, reads []mvcc.Op, current []mvcc.RangeResult, snapshot base.Timestamp, deletes bool,
) (*mvcc.Update, lease.Op) {
	l := &page.Leases[0]
	u := &mvcc.Update{Snapshot: snapshot}
	release := lease.Op{
		Kind: lease.Release, Lease: l.Key, Granted: l.Granted, At: snapshot, Last: !page.More,
		Kept: p.kept, Examined: p.examined,
	}
	if p.read.From == nil {
		release.Examined = l.Added
	}
	for i, e := range page.Entries {
		if e.At > snapshot && !l.Ending { // it is left to the next pass
			release.Examined -= min(release.Examined, 1)
			continue
		}
		carries := len(current[i].KVs) > 0 && current[i].KVs[0].Lease == lease.ID(l.Key)
		if carries && !deletes {
			release.Kept++
			continue
		}
		release.Keys = append(release.Keys, e.Key)
		// A put in flight may still attach the key. A trace makes that put conflict. If the put
		// commits first, the read makes this transaction conflict instead.
		if carries || e.Early {
			u.Reads = append(u.Reads, reads[i].Span)
			u.Writes = append(u.Writes, mvcc.Write{Key: e.Key, Delete: carries, Trace: !carries})
		}
	}
	return u, release
}

// readKeys reads the keys of a page. It fails at once if another worker is waiting for one of their
// ranges that is down.
func (p *releasePass) readKeys(ctx context.Context, reads []mvcc.Op, at base.Timestamp) ([]mvcc.RangeResult, error) {
	ranges := make(map[base.RangeID]bool)
	for i := range reads {
		if rt, ok := p.t.router.CachedRoute(reads[i].Span.Start); ok {
			ranges[rt.Desc.Range] = true
		}
	}
	probed, err := p.t.beginProbes(ranges)
	if err != nil {
		return nil, err
	}
	timeout := releaseReadTimeout
	if len(probed) > 0 { // the range may only be slow
		timeout = releaseTimeout / 2
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	results, _, err := p.r.Range(ctx, reads, at)
	p.t.endProbes(ranges, probed, err)
	return results, err
}

// beginProbes makes the calling worker the only one that waits for those of the ranges that are
// down, and returns them. If another worker is waiting for one, it fails and changes nothing.
func (t *Transactions) beginProbes(ranges map[base.RangeID]bool) (probed []base.RangeID, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for id := range ranges {
		switch t.releases.down[id] {
		case rangeProbed:
			return nil, fault.New(fault.Unavailable, "a range with keys of the lease does not respond")
		case rangeDown:
			probed = append(probed, id)
		case rangeUp:
		}
	}
	for _, id := range probed {
		t.releases.down[id] = rangeProbed
	}
	return probed, nil
}

// endProbes records the result of a read of the ranges, of which the worker has probed some.
func (t *Transactions) endProbes(ranges map[base.RangeID]bool, probed []base.RangeID, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	down := t.releases.down
	for _, id := range probed {
		delete(down, id)
	}
	if !unresponsive(fault.KindOf(err)) {
		return
	}
	// Another worker may have begun to probe the range meanwhile, and must stay the only one.
	if id := fault.As(err).Range; ranges[id] && down[id] != rangeProbed {
		down[id] = rangeDown
	}
}
