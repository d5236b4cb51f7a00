package backup

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// restoreRun is the state of a restore in progress.
type restoreRun struct {
	app        *cli.App
	client     *client.Client
	from       *archive.Archive
	backup     *archive.Manifest
	targets    []target
	whole      bool // the user has named no keyspace or topic
	users      bool
	resume     bool
	noThrottle bool
	// confirmed is true if the user passed --yes.
	confirmed bool
	// awaited is true if the cluster waits for a restore.
	awaited bool
	// advanceTime is true if the restore moves the cluster's time forward to that of the backup.
	advanceTime bool

	keyspaces map[uint64]*guardedKeyspace // keyspaces named in event guards, indexed by their ID in the backup

	mu    sync.Mutex
	meter interface {
		Show(n uint64, what string)
		Clear()
	}
	made   uint64 // number of keyspaces and topics created so far
	bytes  uint64 // size of the records loaded so far
	leased map[*archive.Chunk]leasedKeys
}

const (
	// maxConcurrency is the maximum number of chunks in flight. It also limits how many keyspaces
	// or topics are created at the same time.
	maxConcurrency = 8
	// throttledConcurrency is how many chunks a throttled restore sends to the cluster at a time.
	// The value is low because each worker on a node stores one chunk at a time. Other clients'
	// requests have to wait behind the queued chunks.
	throttledConcurrency = 2
	// perRangeTimeout is the extra time that a restore step gets for each range that it involves.
	perRangeTimeout = 200 * time.Millisecond
)

func (w *restoreRun) step(targets ...*almanacv1.BackupTarget) *almanacv1.BackupsLoadRequest {
	return &almanacv1.BackupsLoadRequest{
		Revision: w.backup.Revision, ClusterId: w.backup.Cluster, Resume: w.resume, Targets: targets,
		AdvanceTime: w.advanceTime,
	}
}

// do sends one step of the restore to the cluster. It uses a longer timeout than other calls,
// because a step may create or open thousands of ranges.
func (w *restoreRun) do(ctx context.Context, step *almanacv1.BackupsLoadRequest) ([]*almanacv1.BackupTarget, error) {
	ranges := 0
	for _, t := range step.Targets {
		ranges += len(t.Ranges)
	}
	ctx, cancel := w.app.ExtendTimeout(ctx, time.Duration(ranges)*perRangeTimeout)
	defer cancel()
	done, err := w.client.Backups.Load(ctx, step)
	return done.GetTargets(), err
}

func (w *restoreRun) all() (list []*almanacv1.BackupTarget) {
	for i := range w.targets {
		list = append(list, w.targets[i].BackupTarget)
	}
	return list
}

// run restores the selected keyspaces and topics.
func (w *restoreRun) run(ctx context.Context) error {
	if err := w.makeAll(ctx, "keyspace"); err != nil {
		return err
	}
	w.mapKeyspaces()
	if err := w.makeAll(ctx, "topic"); err != nil {
		return err
	}
	w.meter.Clear()
	if err := w.load(ctx); err != nil {
		return err
	}
	// Restore the users first. The next step gives the keyspaces and topics their final names, and
	// an interrupted restore cannot be resumed after that step.
	if w.users {
		usersStep := w.step()
		usersStep.Users, usersStep.Roles = w.backup.Users, w.backup.Roles
		if _, err := w.do(ctx, usersStep); err != nil {
			return err
		}
	}
	open := w.step(w.all()...)
	open.Open = true
	_, err := w.do(ctx, open)
	return err
}

// makeAll creates either all keyspaces or all topics of the restore. The argument `kind` is
// "keyspace" or "topic".
func (w *restoreRun) makeAll(ctx context.Context, kind string) error {
	making, ctx := errgroup.WithContext(ctx)
	making.SetLimit(maxConcurrency)
	for i := range w.targets {
		if t := &w.targets[i]; t.kind() == kind {
			making.Go(func() error { return w.make(ctx, t) })
		}
	}
	return making.Wait()
}

// make creates the empty keyspace or topic into which t is restored.
func (w *restoreRun) make(ctx context.Context, t *target) error {
	made, err := w.do(ctx, w.step(t.BackupTarget))
	if err != nil {
		return fmt.Errorf("%s %s: %w", t.kind(), cli.Printable([]byte(t.Name)), err)
	}
	t.Id, t.Restore, t.Note = made[0].GetId(), made[0].GetRestore(), made[0].GetNote()
	t.Complete = made[0].GetComplete()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.made++
	w.meter.Show(w.made, fmt.Sprintf("of %d keyspaces and topics created", len(w.targets)))
	return nil
}

// load sends the backed-up records of all selected keyspaces and topics to the cluster, several
// chunks at a time.
func (w *restoreRun) load(caller context.Context) error {
	work, ctx := errgroup.WithContext(caller)
	work.SetLimit(maxConcurrency)
	w.leased = make(map[*archive.Chunk]leasedKeys)
	slots := make(chan struct{}, throttledConcurrency)
	if w.noThrottle {
		slots = make(chan struct{}, maxConcurrency)
	}
	// Interleave the ranges: send the first chunk of every range, then the second chunk of every
	// range, and so on. This spreads the work over all nodes.
	for i, more := 0, true; more && ctx.Err() == nil; i++ {
		more = false
		for j := range w.targets {
			t := &w.targets[j]
			for _, r := range t.parts {
				if i < len(r.Chunks) && !t.Complete {
					more = true
					work.Go(func() error { return w.chunk(ctx, t, &r.Chunks[i], slots) })
				}
			}
		}
	}
	return cmp.Or(work.Wait(), caller.Err()) // also report a cancellation, which ends the loop early without an error
}

// chunk reads one chunk from the backup and sends it to the cluster. The channel `slots` is a
// semaphore that limits how many chunks the cluster processes at once.
func (w *restoreRun) chunk(ctx context.Context, t *target, c *archive.Chunk, slots chan struct{}) error {
	records, err := w.from.Get(ctx, c)
	if err != nil {
		return err
	}
	var leased leasedKeys
	if t.Revision != 0 && t.Revision < w.backup.Revision {
		if leased, err = countLeased(records, base.Timestamp(t.Revision)); err != nil {
			return err
		}
	}
	slots <- struct{}{}
	err = w.send(ctx, t, records)
	if <-slots; err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.leased[c] = leased
	w.bytes += uint64(len(records))
	w.meter.Show(w.bytes>>20, "MiB restored")
	return nil
}

// send sends records to the cluster to be restored. If the node rejects the request as too large,
// send splits the records into smaller requests.
func (w *restoreRun) send(ctx context.Context, t *target, records []byte) error {
	request := w.step(&almanacv1.BackupTarget{
		Name: t.Name, Id: t.Id, Restore: t.Restore, Revision: t.Revision,
		Owner: t.Owner, HasGroups: t.HasGroups, Keyspaces: t.Keyspaces,
	})
	request.Records = records
	_, tooLarge := w.do(ctx, request)
	if client.ReasonOf(tooLarge) != client.ReasonTooLarge {
		return tooLarge
	}
	list, err := command.Records(records)
	if err != nil {
		return err
	}
	if len(list) < 2 {
		return fault.New(fault.TooLarge, "%s %q has a record of %s, which is too large for the node: %v",
			t.kind(), t.Name, cli.ByteCount(uint64(len(records))), tooLarge).
			WithRemedy("restart the nodes with more --memory")
	}
	// Send the two halves one after the other, so that records are loaded in order. A resumed
	// restore relies on that order. If it finds the last record of a request, it assumes that all
	// earlier records are present.
	for half := range slices.Chunk(list, (len(list)+1)/2) {
		var part []byte
		for _, r := range half {
			part = command.AppendRecord(part, r.Key, r.Value)
		}
		if err := w.send(ctx, t, part); err != nil {
			return err
		}
	}
	return nil
}

// printNotes reports the keyspaces and topics that an earlier run had already restored. It also
// reports settings that differ from those in the backup.
func (w *restoreRun) printNotes() {
	for _, t := range w.targets {
		if n := totalLeased(t.parts, w.leased); n > 0 {
			fmt.Fprintf(w.app.Err, "keyspace %q: keys left out because they had a lease at that time: %d\n", t.Name, n)
		}
		if t.Complete {
			fmt.Fprintf(w.app.Err, "%s %q was already restored by an earlier run, and is left unchanged\n",
				t.kind(), t.Name)
		} else if t.Note != "" {
			fmt.Fprintf(w.app.Err, "%s; to change that: almanac %s alter %s\n",
				t.Note, t.kind(), fault.ShellQuote(t.Name))
		}
	}
}

// showPausedGroups lists the restored consumer groups, which are paused. For each group, it shows
// how many events the group would receive. It also prints the commands that resume a group or skip
// those events.
func (w *restoreRun) showPausedGroups(ctx context.Context) error {
	var list []*cli.Record
	for i := range w.targets {
		t := &w.targets[i]
		if t.owner.Topic == "" {
			continue
		}
		groups, err := w.client.Groups.List(ctx, t.Name)
		if err != nil {
			return err
		}
		for _, g := range groups {
			if !g.GetPolicy().GetPaused() { // an earlier run restored the group, and the user has resumed it
				continue
			}
			known, err := w.client.Groups.Describe(ctx, t.Name, g.GetName())
			if err != nil {
				return err
			}
			due, more := countDue(known.GetPartitions())
			of := fault.ShellQuote(t.Name) + " --group " + fault.ShellQuote(g.GetName())
			list = append(list, (&cli.Record{}).Str("topic", t.Name).Str("group", g.GetName()).
				Num("due", int64(due)).Shown(fmt.Sprint(due, more)).
				Str("resume", "almanac group resume "+of).Named("paused; to let them come").
				Str("skip", "almanac group reset "+of+" --to latest").
				Named("to drop them, even those that never ran"))
		}
	}
	if len(list) == 0 {
		return nil
	}
	w.app.Note(w.resumeAdvice())
	return w.app.List(list)
}

func (w *restoreRun) resumeAdvice() string {
	const advice = "if you use the PostgreSQL outbox, replay it before you resume any group, or jobs miss their " +
		"cancels and signals: run `almanac outbox adopt --rows replay`, start the relay, and wait until " +
		"`almanac outbox status` shows that no rows wait"
	if !w.awaited {
		return advice
	}
	return advice + "; only then start the work with `almanac group resume --all`"
}

// countDue returns the number of events that a group has yet to process. The suffix is "+" if that
// number is a lower bound.
func countDue(partitions []*almanacv1.GroupPartition) (due uint64, suffix string) {
	for _, p := range partitions {
		due += p.GetLag() // The lag includes the retry list.
		if p.GetLagMore() {
			suffix = "+"
		}
	}
	return due, suffix
}
