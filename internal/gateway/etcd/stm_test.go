package etcd

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// Transactions of etcd's STM library transfer amounts between keys in 16 ranges while those ranges
// split. The total is the same at every revision, and a transaction that deletes and reads all keys
// sees the balances that the transfers left.
func TestSTMOverRanges(t *testing.T) {
	var cuts, accounts []string
	for c := 'a'; c <= 'p'; c++ {
		if accounts = append(accounts, string(c)+"5"); c > 'a' {
			cuts = append(cuts, string(c))
		}
	}
	c := routertest.New(t, cuts...)
	r := newRigOn(t, c.Txns[1].Keys(), Options{})
	for _, k := range accounts {
		r.put(k, "100")
	}
	var wg sync.WaitGroup
	for n := range 4 {
		wg.Go(func() {
			for i := range 12 {
				from, to := accounts[(5*n+i)%len(accounts)], accounts[(3*n+7*i+1)%len(accounts)]
				if from == to {
					continue
				}
				_, err := concurrency.NewSTM(r.cli, func(s concurrency.STM) error {
					a, errA := strconv.Atoi(s.Get(from))
					b, errB := strconv.Atoi(s.Get(to))
					s.Put(from, strconv.Itoa(a-1))
					s.Put(to, strconv.Itoa(b+1))
					if errA != nil || errB != nil {
						return fmt.Errorf("%v, %v", errA, errB)
					}
					return nil
				}, concurrency.WithAbortContext(r.ctx()), concurrency.WithIsolation(concurrency.Isolation(i%3)))
				if err != nil {
					t.Errorf("a transfer: %v", err)
				}
			}
		})
	}
	for i, k := range accounts[:4] {
		at, d := keys.User(base.DefaultKeyspace, []byte(k)), c.Ranges[i]
		split := &command.Split{Key: at, Right: base.RangeID(900 + i), ConfigEpoch: d.ConfigEpoch}
		if _, err := c.Routers[0].Propose(t.Context(), base.PointSpan(at), command.Header{Kind: command.KindSplit},
			split); err != nil {
			t.Error(err)
		}
		r.wantSum(t.Context(), len(accounts))
	}
	wg.Wait()
	r.wantSum(t.Context(), len(accounts))
	resp := r.txn([]clientv3.Cmp{
		clientv3.Compare(clientv3.CreateRevision("a"), "<", 1).WithRange("b"),
		clientv3.Compare(clientv3.Version("p5"), ">", 0),
	},
		nil, []clientv3.Op{
			clientv3.OpDelete("a", clientv3.WithRange("q"), clientv3.WithPrevKV()),
			clientv3.OpGet("a", clientv3.WithRange("q")),
		})
	if gone, left := resp.Responses[0].GetResponseDeleteRange(), resp.Responses[1].GetResponseRange(); resp.Succeeded ||
		int(gone.Deleted) != len(accounts) ||
		len(gone.PrevKvs) != len(accounts) || left.Count != 0 || left.Header.Revision != resp.Header.Revision {
		t.Errorf("deleted: %v", resp)
	}
}

// wantSum checks what all accounts have together.
func (r *rig) wantSum(ctx context.Context, accounts int) {
	r.Helper()
	resp, err := r.cli.Get(ctx, "a", clientv3.WithRange("q"))
	if err != nil {
		r.Fatal(err)
	}
	sum := 0
	for _, kv := range resp.Kvs {
		n, _ := strconv.Atoi(string(kv.Value))
		sum += n
	}
	if len(resp.Kvs) != accounts || sum != 100*accounts {
		r.Errorf("at %d, %d accounts have %d", resp.Header.Revision, len(resp.Kvs), sum)
	}
}
