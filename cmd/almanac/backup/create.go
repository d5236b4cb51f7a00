// Package backup implements the commands that create, list, verify, prune and restore backups.
package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

// NewCommand returns the `almanac backup` command.
func NewCommand(a *cli.App) *cobra.Command {
	backup := &cobra.Command{
		Use:     "backup",
		Example: "almanac backup create /mnt/backups",
		Short:   "Create, list, verify and prune backups",
		Long: `Create, list, verify and prune backups. A backup is a consistent snapshot of all keys and
events, stored in a local directory or in S3. To restore one, use "almanac restore".`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	backup.AddCommand(withKeyFlag(newCreateCommand(a)), withKeyFlag(newListCommand(a)),
		withKeyFlag(newVerifyCommand(a)), withKeyFlag(newPruneCommand(a)), withKeyFlag(newSalvageCommand(a)),
		withKeyFlag(newRunCommand(a)), newKeyCommand(a))
	return backup
}

const noThrottleUsage = "back up at full speed, even if that slows down other clients of the cluster"

func newCreateCommand(a *cli.App) *cobra.Command {
	var s backupRun
	cmd := &cobra.Command{
		Use:   "create TO",
		Short: "Back up all keys and events as a consistent snapshot",
		Long: `Back up all keys and events as a consistent snapshot. TO is the destination: a directory on this
machine or an s3:// URL.

The backup captures the whole cluster at a single instant while the command runs. It therefore
contains every write that was acknowledged before the command started. Writes pause for a few
milliseconds while the snapshot is taken.

Backups are incremental. Data that is already in the previous backup at the destination is not
sent again.

To encrypt the backup, pass --key-file. All backups at a destination must use the same key, or
none.

Backups are throttled to protect client traffic, so they are slow on busy machines. To back up
at full speed, pass --no-throttle.

The backup fails if any range (a shard of the data) has lost the majority of its replicas. To
back up the remaining data, pass --exclude with the name of the affected keyspace or topic.`,
		Example: `almanac backup create /mnt/backups
almanac backup create s3://company-backups/almanac --key-file backup.key
almanac backup create /mnt/backups --exclude carts`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			to, err := openLocation(cmd, a, args[0])
			if err != nil {
				return err
			}
			ctx, stop := cli.UntilHangup(cmd.Context()) // A killed backup would leave its uploads.
			defer stop()
			err = a.With(ctx, func(c *client.Client) error { return s.create(ctx, a, c, to) })
			if err != nil {
				return err
			}
			return a.Changed([]*cli.Record{s.summary()}, "created backup %s: %s, of which %s had to be sent",
				s.manifest.Name, cli.ByteCount(s.bytes), cli.ByteCount(s.to.Sent()))
		},
	}
	cmd.Flags().StringArrayVar(&s.exclude, "exclude", nil,
		"name of a keyspace or topic to leave out of the backup. May be repeated")
	cmd.Flags().BoolVar(&s.noThrottle, "no-throttle", false, noThrottleUsage)
	return cmd
}

// create takes a backup and prints its warnings. If a node loses its snapshot, create starts over
// with a new snapshot, up to maxAttempts times.
func (s *backupRun) create(ctx context.Context, a *cli.App, c *client.Client, to *archive.Archive) error {
	now := time.Now()
	into, err := to.Begin(ctx, archive.Name(now, uint16(rand.Uint32())), now)
	if err != nil {
		return err
	}
	s.app, s.client, s.source, s.to, s.meter = a, c, c.Backups, into, cli.NewMeter(a)
	defer s.abortIfUnfinished(ctx)
	for attempt := 1; ; attempt++ {
		err = s.saveSnapshot(ctx)
		s.meter.Clear()
		if !errors.As(err, new(snapshotLostError)) || attempt == maxAttempts || ctx.Err() != nil {
			break
		}
		fmt.Fprintf(a.Err, "%s; restarting the backup, without resending the data that is already stored\n", err)
	}
	if err != nil {
		return err
	}
	s.warn()
	return nil
}

// abortIfUnfinished deletes the uploads of a failed backup, which no later backup would reuse. It
// also does so if the end of ctx was the cause of the failure.
func (s *backupRun) abortIfUnfinished(ctx context.Context) {
	if err := s.to.Abort(ctx); err != nil {
		s.app.Note(fmt.Sprintf("cannot delete the uploads of the failed backup, so they stay for a week: %v", err))
	}
}

// summary describes the finished backup.
func (s *backupRun) summary() *cli.Record {
	r := (&cli.Record{}).Str("backup", s.manifest.Name).Revision("revision", s.manifest.Revision).
		Num("pause_ms", s.pause)
	return r.Num("bytes", int64(s.bytes)).As("size", cli.ByteCount(s.bytes)).Num("sent_bytes", int64(s.to.Sent())).
		As("sent", cli.ByteCount(s.to.Sent()))
}

// warn prints warnings about anything that could surprise a user who later restores from this
// backup location.
func (s *backupRun) warn() {
	if s.notRecorded != nil {
		fmt.Fprintf(s.app.Err, "warning: the backup is complete, but the cluster may not have recorded it, so "+
			"monitoring may still show the previous backup: %v\n", s.notRecorded)
	}
	s.warnOtherClusters()
	for i := range s.manifest.Omitted {
		if o := &s.manifest.Omitted[i]; !slices.Contains(s.exclude, o.Keyspace+o.Topic) {
			fmt.Fprintf(s.app.Err, "warning: the backup omits %s\n", o)
		}
	}
}

func (s *backupRun) warnOtherClusters() {
	if other := s.to.BaseCluster(); other != "" && other != s.manifest.Cluster {
		fmt.Fprintf(s.app.Err, "warning: this backup is of cluster %s, but the location also holds backups of other "+
			"clusters (%s). Restoring from this location will require --backup NAME. To avoid that, give each "+
			"cluster its own location\n",
			s.manifest.Cluster, cli.Printable([]byte(other)))
	}
}

// omissions returns the keyspaces and topics that the backup excludes.
func (s *backupRun) omissions(m *almanacv1.BackupsBeginResponse) (list []archive.Owner) {
	for _, o := range m.GetOmitted() {
		list = append(list, archive.Owner{Keyspace: o.GetKeyspace(), Topic: o.GetTopic(), ID: o.GetId()})
	}
	return list
}

// maxAttempts is how many times a backup is attempted, each time with a new snapshot.
const maxAttempts = 5

// snapshotLostError reports that a node failed to return data from its snapshot. The backup can be
// retried with a new snapshot.
type snapshotLostError struct{ error }

func (e snapshotLostError) Unwrap() error { return e.error }

// chunkSource serves the records of a snapshot. It is a cluster, or salvaged data directories.
type chunkSource interface {
	Chunk(context.Context, *almanacv1.BackupsChunkRequest) (*almanacv1.BackupsChunkResponse, error)
}

// backupRun is the state of a backup in progress.
type backupRun struct {
	app        *cli.App
	client     *client.Client // nil during a salvage
	source     chunkSource
	salvage    *archive.Salvage
	protected  bool // the cluster has access control enabled
	to         *archive.Saving
	exclude    []string
	noThrottle bool
	interval   time.Duration // the time between scheduled backups; 0 for a single backup
	manifest   archive.Manifest
	pause      int64 // how long writes were paused for the snapshot, in milliseconds
	// notRecorded is the reason why the cluster has not recorded the time of the finished backup.
	notRecorded error
	meter       interface {
		Show(n uint64, what string)
		Clear()
	}

	mu    sync.Mutex
	bytes uint64 // size of the records saved so far
}

// snapshotTimeout is added to the default timeout of the request that takes the snapshot. It is
// roughly how long a node keeps retrying before it reports a failure.
const snapshotTimeout = 3 * time.Minute

// begin asks the cluster to take a consistent snapshot (rule S7).
func (s *backupRun) begin(ctx context.Context) (*almanacv1.BackupsBeginResponse, error) {
	ctx, cancel := s.app.ExtendTimeout(ctx, snapshotTimeout)
	defer cancel()
	notice := time.AfterFunc(15*time.Second, func() {
		fmt.Fprintln(s.app.Err,
			"still waiting for a consistent snapshot: the node could not pause writes on all ranges (shards) at the "+
				"same time, and keeps retrying")
	})
	defer notice.Stop()
	return s.client.Backups.Begin(ctx, s.exclude...)
}

// saveSnapshot takes a consistent snapshot of the cluster, and writes it to the backup location.
func (s *backupRun) saveSnapshot(ctx context.Context) (err error) {
	access, err := s.client.Access.WhoAmI(ctx)
	if err != nil {
		return err
	}
	s.protected = access.GetOn()
	m, err := s.begin(ctx)
	if err != nil {
		return err
	}
	defer func() { // release the snapshot; if this request is lost, each node releases it after a minute
		end := &almanacv1.BackupsEndRequest{Id: m.GetId(), NodeIds: slices.Sorted(maps.Keys(rangesByNode(m)))}
		if err == nil && len(s.exclude) == 0 {
			end.SavedRevision = m.GetRevision()
			end.IntervalMs = uint64(s.interval.Milliseconds())
		}
		if endErr := s.client.Backups.End(context.WithoutCancel(ctx), end); err == nil {
			s.notRecorded = endErr
		}
	}()
	return s.saveRanges(ctx, m)
}

// rangesByNode maps each node ID to the indexes in m.Ranges of the ranges that the node holds.
func rangesByNode(m *almanacv1.BackupsBeginResponse) map[uint64][]int {
	nodes := make(map[uint64][]int)
	for i, r := range m.GetRanges() {
		nodes[r.GetNodeId()] = append(nodes[r.GetNodeId()], i)
	}
	return nodes
}

// saveRanges writes the data of each range in a snapshot, and then the manifest.
func (s *backupRun) saveRanges(ctx context.Context, m *almanacv1.BackupsBeginResponse) (err error) {
	s.pause = int64(m.GetPauseMs())
	s.manifest = archive.Manifest{
		Cluster:       m.GetClusterId(),
		Revision:      m.GetRevision(),
		Made:          time.Now().UTC().Truncate(time.Second),
		Users:         m.GetUsers(),
		Roles:         m.GetRoles(),
		AccessControl: new(s.protected),
		Omitted:       s.omissions(m),
		Salvage:       s.salvage,
		Scheduled:     s.interval > 0,
	}
	for _, o := range m.GetOwners() {
		s.manifest.Owners = append(s.manifest.Owners, archive.Owner{
			Keyspace: o.GetKeyspace(), Topic: o.GetTopic(), ID: o.GetId(), Record: o.GetRecord(), Groups: o.GetGroups(),
			Made: o.GetMade(), FormerIDs: o.GetFormerIds(),
		})
	}
	for finished := false; !finished && err == nil; {
		s.bytes, s.manifest.Ranges = 0, make([]archive.Range, len(m.GetRanges()))
		all, shared := errgroup.WithContext(ctx)
		// Read from all nodes concurrently. A node releases a snapshot that goes unused for a
		// while, so it cannot be kept waiting for its turn.
		for _, ranges := range rangesByNode(m) {
			all.Go(func() error {
				for _, i := range ranges {
					if err := s.save(shared, m, i); err != nil {
						return err
					}
				}
				return nil
			})
		}
		if err = all.Wait(); err == nil {
			finished, err = s.to.Finish(ctx, &s.manifest, time.Now())
		}
	}
	return err
}

// save stores the chunks of the i-th range of the snapshot. It reuses chunks that the previous
// backup has already stored.
func (s *backupRun) save(ctx context.Context, m *almanacv1.BackupsBeginResponse, i int) error {
	from, r := m.GetRanges()[i], &s.manifest.Ranges[i]
	*r = archive.Range{
		ID:        from.GetRangeId(),
		Keyspace:  from.GetKeyspaceId(),
		Topic:     from.GetTopicId(),
		Start:     from.GetStart(),
		Partition: from.GetPartition(),
		Index:     from.GetLastIndex(),
		Term:      from.GetLastTerm(),
		Horizon:   from.GetHorizon(),
		Automatic: from.GetAutomatic(),
	}
	for _, g := range from.GetGaps() {
		r.Gaps = append(r.Gaps, archive.Gap{After: g.GetAfter(), Before: g.GetBefore()})
	}
	if same, ok := s.to.UnchangedRange(m.GetClusterId(), *r); ok {
		same.Automatic = r.Automatic // the catalogue can change it while the range does not change
		*r = same
		for _, c := range r.Chunks {
			s.count(c.Bytes)
		}
		return nil
	}
	request := &almanacv1.BackupsChunkRequest{
		Id: m.GetId(), NodeId: from.GetNodeId(), RangeId: r.ID, Hurry: s.noThrottle,
	}
	for {
		chunk, sum := s.to.KnownChunk(r.ID, request.From)
		request.Known = sum
		got, err := s.source.Chunk(ctx, request)
		if err != nil && s.salvage != nil {
			return err
		}
		if err != nil {
			return snapshotLostError{
				fmt.Errorf("node %d did not return the records of range %d: %w", request.NodeId, r.ID, err),
			}
		}
		if !got.GetSame() {
			if len(got.GetRecords()) == 0 {
				return nil // the range has no more records
			}
			if chunk, err = s.put(ctx, r.ID, request.From, got.GetRecords()); err != nil {
				return err
			}
		}
		r.Chunks = append(r.Chunks, chunk)
		s.count(chunk.Bytes)
		if request.From = got.GetNext(); len(request.From) == 0 {
			return nil
		}
	}
}

// put stores a new chunk. A scheduled backup also verifies it, before a manifest refers to it.
func (s *backupRun) put(ctx context.Context, rangeID uint64, from, records []byte) (archive.Chunk, error) {
	chunk, err := s.to.Put(ctx, rangeID, from, records)
	if err == nil && s.manifest.Scheduled {
		err = s.to.ReadBack(ctx, &chunk)
	}
	return chunk, err
}

// count adds bytes to the total and updates the progress meter.
func (s *backupRun) count(bytes int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.bytes += uint64(bytes)
	s.meter.Show(s.bytes>>20, "MiB saved")
}
