package backups_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

func point(k string) base.Span { return base.PointSpan(keys.User(base.DefaultKeyspace, []byte(k))) }

func number(kvs []mvcc.KeyValue) int {
	if len(kvs) == 0 {
		return 0
	}
	n, _ := strconv.Atoi(string(kvs[0].Value))
	return n
}

// begin finds a moment.
func begin(ctx context.Context, b *backups.Backups) (*backups.Snapshot, error) {
	type found struct {
		m   *backups.Snapshot
		err error
	}
	result := make(chan found, 1)
	b.Begin(ctx, nil, func(m *backups.Snapshot, err error) { result <- found{m, err} })
	f := <-result
	return f.m, f.err
}

// copied reads all that a moment has, in small chunks.
func copied(t *testing.T, b *backups.Backups, m *backups.Snapshot) engine.Engine {
	t.Helper()
	to := memengine.New(memengine.Options{})
	batch := to.NewBatch(false)
	for _, r := range m.Ranges {
		for from := []byte(nil); ; {
			got, err := b.Read(t.Context(), r.Node, r.Range, &wire.BackupRead{Backup: m.Number, From: from, Bytes: 200})
			if err != nil {
				t.Fatal(err)
			}
			records, err := command.Records(got.Records)
			if err != nil {
				t.Fatal(err)
			}
			for _, rec := range records {
				if err := batch.Set(rec.Key, rec.Value); err != nil {
					t.Fatal(err)
				}
			}
			if from = got.Next; len(from) == 0 {
				break
			}
		}
	}
	if err := batch.Commit(false); err != nil {
		t.Fatal(err)
	}
	return to
}

// A caller with a short deadline receives the cause of the failure before the deadline expires.
func TestBeginReportsCauseBeforeDeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := routertest.New(t, "m")
		defer c.Delay(func(call *wire.Call) bool { return call.Method == wire.MethodBackupHold })()
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		if _, err := begin(ctx, c.Backups()); fault.KindOf(err) != fault.Unavailable ||
			!strings.Contains(err.Error(), "has no reachable leader") || ctx.Err() != nil {
			t.Errorf("%v; %v", err, ctx.Err())
		}
	})
}

// A snapshot contains only complete transactions and all previously acknowledged writes, and is
// causally consistent, although two nodes serve it while clients write.
func TestSnapshotIsConsistentDuringWrites(t *testing.T) {
	t.Parallel()
	c := routertest.New(t, "d", "h", "p")
	accounts := []string{"a", "e", "k", "z"}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var clients sync.WaitGroup
	read := func(at base.Timestamp, names ...string) (base.Timestamp, []int, error) {
		request := wire.ReadRequest{At: at}
		for _, k := range names {
			request.Reads = append(request.Reads, wire.Read{Span: point(k)})
		}
		reply, err := c.Routers[0].Read(ctx, request)
		values := make([]int, len(names))
		for i := range reply.Results {
			values[i] = number(reply.Results[i].KVs)
		}
		return reply.At, values, err
	}
	for n := range 3 { // they move money, and never change what all accounts have together
		r := rand.New(rand.NewPCG(uint64(n), 0))
		clients.Go(func() {
			for ctx.Err() == nil {
				picks := r.Perm(len(accounts))[:2]
				from, to := accounts[picks[0]], accounts[picks[1]]
				at, has, err := read(0, from, to)
				if err != nil {
					continue
				}
				_, _ = c.Txns[n%2].Commit(ctx, base.RequestAttempt{},
					&mvcc.Update{Snapshot: at, Reads: []base.Span{point(from), point(to)}, Writes: []mvcc.Write{
						{Key: point(from).Start, Value: []byte(strconv.Itoa(has[0] - 1))},
						{Key: point(to).Start, Value: []byte(strconv.Itoa(has[1] + 1))},
					}}, nil)
			}
		})
	}
	var done atomic.Int64
	clients.Go(func() { // writes the next number, in another range each time
		for i := 1; ctx.Err() == nil; i++ {
			key := []string{"count/1", "f/2", "m/3", "x/4"}[i%4]
			txn := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: point(key), Value: []byte(strconv.Itoa(i))}}}
			for {
				_, _, err := c.Routers[1].Txn(ctx, base.RequestAttempt{}, txn)
				if err == nil || ctx.Err() != nil {
					break
				}
			}
			done.Store(int64(i))
		}
	})
	b := c.Backups()
	for range 12 {
		before := int(done.Load())
		m, err := begin(t.Context(), b)
		if err != nil {
			t.Fatal(err)
		}
		saved := copied(t, b, m)
		get := func(k string) int {
			res, err := mvcc.Range(saved, point(k), mvcc.RangeOptions{}, nil)
			if err != nil {
				t.Fatal(err)
			}
			for _, kv := range res.KVs {
				if kv.ModRevision > m.At {
					t.Errorf("%s was written at %d, after the moment, %d", k, kv.ModRevision, m.At)
				}
			}
			return number(res.KVs)
		}
		sum := 0
		for _, k := range accounts {
			sum += get(k)
		}
		if sum != 0 {
			t.Errorf("half a transaction: the accounts have %d", sum)
		}
		last := max(get("count/1"), get("f/2"), get("m/3"), get("x/4"))
		if last < before {
			t.Errorf("number %d was answered before, and the last one is %d", before, last)
		}
		for i := max(1, last-3); i <= last; i++ {
			if got := get([]string{"count/1", "f/2", "m/3", "x/4"}[i%4]); got != i {
				t.Errorf("number %d is there, and not %d but %d", last, i, got)
			}
		}
		_, now, err := read(m.At, accounts...)
		for i, k := range accounts {
			if err != nil || now[i] != get(k) {
				t.Errorf("%s had %d at the moment, and %d is saved: %v", k, now[i], get(k), err)
			}
		}
		b.End(m.Number, m.Nodes())
	}
	stop()
	clients.Wait()
}

// A second backup receives only the chunks that contain changed records.
func TestUnchangedRecordsAreNotSent(t *testing.T) {
	c := routertest.New(t)
	put := func(i int, value string) {
		t.Helper()
		txn := &mvcc.Txn{
			Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: point(fmt.Sprintf("k%04d", i)), Value: []byte(value)}},
		}
		if _, _, err := c.Routers[0].Txn(t.Context(), base.RequestAttempt{}, txn); err != nil {
			t.Fatal(err)
		}
	}
	// The boundaries of chunks depend on the keys' timestamps, so a small sample would vary widely.
	const keys, changed = 2000, 40
	for i := range keys {
		put(i, "old")
	}
	b := c.Backups()
	known := make(map[string][]byte) // records by where they begin
	// again reads all records of the keys, and returns them with the number of those that were
	// sent.
	again := func() (all []byte, sent int) {
		m, err := begin(t.Context(), b)
		if err != nil {
			t.Fatal(err)
		}
		defer b.End(m.Number, m.Nodes())
		r := m.Ranges[slices.IndexFunc(m.Ranges, func(r backups.Range) bool {
			return r.Keyspace == base.DefaultKeyspace
		})]
		for request := (&wire.BackupRead{Backup: m.Number, Bytes: 300}); ; {
			old := known[string(request.From)]
			request.Known = nil
			if sum := sha256.Sum256(old); old != nil {
				request.Known = sum[:]
			}
			got, err := b.Read(t.Context(), r.Node, r.Range, request)
			if err != nil {
				t.Fatal(err)
			}
			if sent += len(got.Records); got.Same {
				got.Records = old
			}
			known[string(request.From)] = got.Records
			all = append(all, got.Records...)
			if request.From = got.Next; len(request.From) == 0 {
				return all, sent
			}
		}
	}
	first, sent := again()
	if sent != len(first) {
		t.Fatalf("%d bytes of %d were sent", sent, len(first))
	}
	if second, sent := again(); sent > 0 || !bytes.Equal(first, second) {
		t.Errorf("%d bytes were sent again", sent)
	}
	for i := range changed { // far apart, because what was read from a changed key on is new anyhow
		put(50*i, "new")
	}
	third, sent := again()
	if sent == 0 || sent > len(third)/2 {
		t.Errorf("%d keys of %d have changed, and %d bytes of %d were sent", changed, keys, sent, len(third))
	}
	clear(known)
	if whole, _ := again(); !bytes.Equal(third, whole) {
		t.Error("the records differ from those that were sent as a whole")
	}
}

// A snapshot cannot be read after End.
func TestReadFailsAfterEnd(t *testing.T) {
	t.Parallel()
	c := routertest.New(t)
	b := c.Backups()
	m, err := begin(t.Context(), b)
	if err != nil {
		t.Fatal(err)
	}
	b.End(m.Number, m.Nodes())
	if _, err := b.Read(t.Context(), m.Ranges[0].Node, m.Ranges[0].Range,
		&wire.BackupRead{Backup: m.Number, Bytes: 100}); fault.KindOf(err) != fault.NotFound {
		t.Errorf("got %v", err)
	}
}

// Begin stops when the caller's context ends.
func TestBeginStopsWhenCancelled(t *testing.T) {
	c := routertest.New(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := begin(ctx, c.Backups()); err == nil || errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v", err)
	}
}
