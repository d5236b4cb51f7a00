// Package backup has the commands that make backups and restore them.
package backup

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

// NewCommand returns almanac backup.
func NewCommand(a *cli.App) *cobra.Command {
	backup := &cobra.Command{
		Use:     "backup",
		Example: "almanac backup create /mnt/backups",
		Short:   "Save all keys and events as of one moment",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	backup.AddCommand(newCreateCommand(a), newListCommand(a), newVerifyCommand(a), newPruneCommand(a))
	return backup
}

func newCreateCommand(a *cli.App) *cobra.Command {
	var s backupRun
	cmd := &cobra.Command{
		Use:   "create TO",
		Short: "Save all keys and events as of one moment",
		Long: `Save all keys and events as of one moment, in a directory of this machine or in S3. It is as if
all nodes had lost their power at that moment: everything that was answered before the command
began is there, and nothing that began after it ended.

Writes wait for the moment, for some milliseconds. What the last backup there has already is not
sent again. Clients go first, so nodes on busy machines give their records slowly, unless you say
--hurry.

If a range has lost its majority, there is no such moment. --without leaves out the keyspace or
topic that it belongs to, so that the rest can be saved.`,
		Example: "almanac backup create /mnt/backups\nalmanac backup create s3://company-backups/almanac\nalmanac " +
			"backup create /mnt/backups --without carts",
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			to, err := archive.Open(args[0])
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error { return s.create(cmd.Context(), a, c, to) })
		},
	}
	cmd.Flags().StringArrayVar(&s.exclude, "without", nil,
		"leave out the keyspace and the topic of this name; may be repeated")
	cmd.Flags().BoolVar(&s.noThrottle, "hurry", false,
		"read as fast as the nodes can, even if that slows their clients down")
	return cmd
}

// create makes a backup.
func (s *backupRun) create(ctx context.Context, a *cli.App, c *client.Client, to *archive.Archive) error {
	now := time.Now()
	into, err := to.Begin(ctx, archive.Name(now, uint16(rand.Uint32())), now)
	if err != nil {
		return err
	}
	s.app, s.client, s.to, s.meter = a, c, into, cli.NewMeter(a)
	for attempt := 1; ; attempt++ {
		err = s.saveSnapshot(ctx)
		s.meter.Clear()
		if !errors.As(err, new(snapshotLostError)) || attempt == maxAttempts || ctx.Err() != nil {
			break
		}
		fmt.Fprintf(a.Err, "%s; the backup begins again, and sends only what it has not sent yet\n", err)
	}
	if err != nil {
		return err
	}
	s.warn()
	r := (&cli.Record{}).Str("backup", s.manifest.Name).Revision("revision", s.manifest.Revision).
		Num("pause_ms", s.pause)
	r.Num("bytes", int64(s.bytes)).As("size", cli.ByteCount(s.bytes)).Num("sent_bytes", int64(into.Sent())).
		As("sent", cli.ByteCount(into.Sent()))
	return a.List([]*cli.Record{r})
}

// warn reports what a later restore from this location might not expect.
func (s *backupRun) warn() {
	if others := s.to.OtherClusters(s.manifest.Cluster); len(others) > 0 {
		fmt.Fprintf(s.app.Err, "warning: this backup is of cluster %s, but the location also holds backups of %s; "+
			"restore will need --backup NAME, so give each cluster its own location\n",
			s.manifest.Cluster, cli.Printable([]byte(strings.Join(others, ", "))))
	}
	for i := range s.manifest.Omitted {
		if o := &s.manifest.Omitted[i]; !slices.Contains(s.exclude, o.Keyspace+o.Topic) {
			fmt.Fprintf(s.app.Err, "warning: the backup omits %s\n", o)
		}
	}
}

// omissions returns the keyspaces and topics that the backup excludes.
func (s *backupRun) omissions(m *almanacv1.BackupsBeginResponse) (list []archive.Owner) {
	for _, o := range m.GetOmitted() {
		list = append(list, archive.Owner{Keyspace: o.GetKeyspace(), Topic: o.GetTopic(), ID: o.GetId()})
	}
	if len(list) == 0 { // An older node does not report them, and a name may be of either kind.
		for _, name := range s.exclude {
			list = append(list, archive.Owner{Keyspace: name}, archive.Owner{Topic: name})
		}
	}
	return list
}

// maxAttempts is how many moments a backup saves at most, if nodes lose them.
const maxAttempts = 5

// snapshotLostError is the error of a node that did not give what it had at the moment. Another moment may do.
type snapshotLostError struct{ error }

func (e snapshotLostError) Unwrap() error { return e.error }

// backupRun is a backup that is being made.
type backupRun struct {
	app        *cli.App
	client     *client.Client
	to         *archive.Saving
	exclude    []string
	noThrottle bool
	manifest   archive.Manifest
	pause      int64 // in ms
	meter      interface {
		Show(n uint64, what string)
		Clear()
	}

	mu    sync.Mutex
	bytes uint64 // of records
}

// snapshotTimeout is about how long a node looks for a moment if none of its tries finds one.
const snapshotTimeout = 3 * time.Minute

// begin finds a moment.
func (s *backupRun) begin(ctx context.Context) (*almanacv1.BackupsBeginResponse, error) {
	ctx, cancel := s.app.ExtendTimeout(ctx, snapshotTimeout)
	defer cancel()
	notice := time.AfterFunc(15*time.Second, func() {
		fmt.Fprintln(s.app.Err,
			"there was no moment yet at which all ranges were still; the node goes on looking for one")
	})
	defer notice.Stop()
	return s.client.Backups.Begin(ctx, s.exclude...)
}

// saveSnapshot saves the cluster as of one moment.
func (s *backupRun) saveSnapshot(ctx context.Context) error {
	m, err := s.begin(ctx)
	if err != nil {
		return err
	}
	nodes := make(map[uint64][]int) // the ranges of each, by their places
	for i, r := range m.GetRanges() {
		nodes[r.GetNodeId()] = append(nodes[r.GetNodeId()], i)
	}
	defer func() { // a node that does not hear of it keeps its snapshot for a minute
		end := &almanacv1.BackupsEndRequest{Id: m.GetId(), NodeIds: slices.Sorted(maps.Keys(nodes))}
		_ = s.client.Backups.End(context.WithoutCancel(ctx), end)
	}()
	s.pause = int64(m.GetPauseMs())
	s.manifest = archive.Manifest{
		Cluster:  m.GetClusterId(),
		Revision: m.GetRevision(),
		Made:     time.Now().UTC().Truncate(time.Second),
		Users:    m.GetUsers(),
		Roles:    m.GetRoles(),
		Omitted:  s.omissions(m),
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
		for _, ranges := range nodes { // all at once, because a node forgets the moment if nobody asks for it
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

// save saves the i-th range.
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
	}
	for _, g := range from.GetGaps() {
		r.Gaps = append(r.Gaps, archive.Gap{After: g.GetAfter(), Before: g.GetBefore()})
	}
	if same, ok := s.to.Same(m.GetClusterId(), *r); ok {
		*r = same
		for _, c := range r.Chunks {
			s.count(c.Bytes)
		}
		return nil
	}
	request := &almanacv1.BackupsChunkRequest{Id: m.GetId(), NodeId: from.GetNodeId(), RangeId: r.ID, Hurry: s.noThrottle}
	for {
		chunk, sum := s.to.Known(r.ID, request.From)
		request.Known = sum
		got, err := s.client.Backups.Chunk(ctx, request)
		if err != nil {
			return snapshotLostError{fmt.Errorf("node %d did not give the records of range %d: %w", request.NodeId, r.ID, err)}
		}
		if !got.GetSame() {
			if len(got.GetRecords()) == 0 {
				return nil // there are none
			}
			if chunk, err = s.to.Put(ctx, r.ID, request.From, got.GetRecords()); err != nil {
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

// count shows how far the backup is.
func (s *backupRun) count(bytes int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.bytes += uint64(bytes)
	s.meter.Show(s.bytes>>20, "MiB saved")
}
