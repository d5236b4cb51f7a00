package etcdimport

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// repairTimeout limits each call of a repair, including its retries.
const repairTimeout = 30 * time.Second

func newRepairCommand(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use: "repair-leases", Short: "Make leased keys expire again after data was lost", Args: cli.CheckArgs,
		Long: `Make the leased keys of a keyspace expire again. Run this command after "almanac cluster chain
recover", once all ranges (shards) of the keyspace are available.

A key and its lease can be in different ranges. If one of them loses writes, the key may never
expire, and a lock that it represents is never released. The command deletes each key whose
lease no longer exists. It attaches each key that its lease does not list, which gives the key a
new revision. It changes no other keys, and is safe to run while clients use the keyspace.`,
		Example: "almanac etcd repair-leases --keyspace locks",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error { return runRepair(cmd.Context(), a, c) })
		},
	}
	cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	return cmd
}

// leaseRepair reconciles the keys of a keyspace with their leases.
type leaseRepair struct {
	*cluster
	deleted, attached atomic.Int64
}

func runRepair(ctx context.Context, a *cli.App, c *client.Client) error {
	target, err := openTarget(ctx, c, a.Keyspace, "", repairTimeout)
	if err != nil {
		return err
	}
	r, meter := &leaseRepair{cluster: target}, cli.NewMeter(a)
	leased, err := r.leasedKeys(ctx, func(n uint64) { meter.Show(n, "keys read") })
	if meter.Clear(); err != nil {
		return err
	}
	// Continue after a failure, unless each further lease would wait for its timeout.
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	var group errgroup.Group
	group.SetLimit(parallelLeaseCalls)
	for id, keys := range leased {
		group.Go(func() error {
			err := r.repair(ctx, id, keys)
			if client.ReasonOf(err) == client.ReasonUnavailable {
				stop(err)
			}
			return err
		})
	}
	err = group.Wait()
	deleted, attached := r.deleted.Load(), r.attached.Load()
	if err != nil {
		remedy := ""
		if client.ReasonOf(err) == client.ReasonDiskFull {
			remedy = "raise the keyspace's quota or free disk space, and run the command again"
		}
		return cli.Partial(fmt.Errorf("the repair stopped after it deleted %d keys and attached %d: %w",
			deleted, attached, err), remedy)
	}
	return a.Emit(a.Out, new(cli.Record).Num("deleted", deleted).Num("attached", attached),
		fmt.Sprintf("repaired the leases: keys deleted: %d, attached: %d", deleted, attached))
}

// leasedKeys returns the keys that carry a lease, by the lease's ID.
func (r *leaseRepair) leasedKeys(ctx context.Context, progress func(uint64)) (map[int64][]*mvccpb.KeyValue, error) {
	leased, keys := make(map[int64][]*mvccpb.KeyValue), r.newCursor("", 0, true)
	for n := uint64(0); ; n++ {
		kv, err := keys.peek(ctx)
		if kv == nil {
			return leased, err
		}
		if kv.Lease != 0 {
			leased[kv.Lease] = append(leased[kv.Lease], kv)
		}
		keys.advance()
		progress(n)
	}
}

// repair handles the keys of one lease. It reads the lease after the keys, so a key that has not
// changed since then, and that the lease does not list, is not the result of a concurrent write.
func (r *leaseRepair) repair(ctx context.Context, id int64, keys []*mvccpb.KeyValue) error {
	lease, err := call(ctx, r.cluster, r.leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: id, Keys: true})
	if isTooLarge(err) {
		return &client.Error{
			Reason:  client.ReasonTooLarge,
			Message: fmt.Sprintf("the list of the %d keys of lease %x is too large to read", len(keys), id),
			Remedy:  "give the node more memory with --memory, or delete the lease's keys when it has ended",
		}
	}
	if err != nil {
		return err
	}
	listed := make(map[string]bool, len(lease.Keys))
	for _, key := range lease.Keys {
		listed[string(key)] = true
	}
	ended := lease.GrantedTTL == 0
	for _, kv := range keys {
		if listed[string(kv.Key)] {
			continue
		}
		if !ended {
			err = r.ifUnchanged(ctx, kv, &r.attached, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
				RequestPut: &pb.PutRequest{Key: kv.Key, Lease: id, IgnoreValue: true},
			}})
			ended = errors.Is(err, rpctypes.ErrGRPCLeaseNotFound)
		}
		if ended {
			err = r.ifUnchanged(ctx, kv, &r.deleted, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
				RequestDeleteRange: &pb.DeleteRangeRequest{Key: kv.Key},
			}})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// ifUnchanged executes and counts an operation, unless the key has been written since it was read.
func (r *leaseRepair) ifUnchanged(ctx context.Context, kv *mvccpb.KeyValue, n *atomic.Int64, op *pb.RequestOp) error {
	response, err := call(ctx, r.cluster, r.kv.Txn, &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key: kv.Key, Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: kv.ModRevision},
		}},
		Success: []*pb.RequestOp{op},
	})
	if response.GetSucceeded() {
		n.Add(1)
	}
	return err
}
