package lincheck

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
)

// made returns a client's transaction that runs from the time call to the time end.
func made(client, call, end int, snapshot, revision uint64, finds []Read, changes ...Change) Transaction {
	return Transaction{
		Client: client, Snapshot: snapshot, Revision: revision, Reads: finds, Changes: changes,
		Call: time.Duration(call), Return: time.Duration(end),
	}
}

// is returns a read that found a value written at revision, or no key if revision is 0.
func is(key, value string, revision uint64) Read {
	if revision == 0 {
		return Read{From: key}
	}
	return Read{From: key, Found: []Version{{key, value, revision}}}
}

func to(key, value string) Change { return Change{Key: key, Value: value} }

func finds(all ...Read) []Read { return all }

// CheckTransactions must report each anomaly, and accept similar histories that are correct.
func TestCheckTransactions(t *testing.T) {
	begin := made(0, 1, 2, 0, 10, nil, to("a", "1"), to("b", "1"))
	doubtful := func(changes ...Change) Transaction {
		x := made(5, 3, 4, 10, 0, nil, changes...)
		x.Unknown = true
		return x
	}
	all := func(found ...Version) []Read { return finds(Read{From: "a", To: "z", Found: found}) }
	a, b := Version{"a", "1", 10}, Version{"b", "1", 10}
	for name, x := range map[string]struct {
		history []Transaction
		wrong   string // a substring of the expected error; empty for a correct history
	}{
		"nothing": {nil, ""},
		"one after another": {[]Transaction{begin, made(1, 3, 4, 11, 12, finds(is("a", "1", 10)), to("a", "2")),
			made(2, 5, 6, 13, 0, finds(is("a", "2", 12), is("b", "1", 10)))}, ""},
		"lost update": {[]Transaction{begin, made(1, 3, 9, 11, 12, finds(is("a", "1", 10)), to("a", "2")),
			made(2, 3, 9, 11, 13, finds(is("a", "1", 10)), to("a", "3"))},
			"client 2's transaction at revision 13: from \"a\""},
		"write skew": {[]Transaction{begin,
			made(1, 3, 9, 11, 12, finds(is("a", "1", 10), is("b", "1", 10)), to("a", "0")),
			made(2, 3, 9, 11, 13, finds(is("a", "1", 10), is("b", "1", 10)), to("b", "0"))},
			"client 2's transaction at revision 13"},
		"phantom": {[]Transaction{begin, made(1, 3, 9, 11, 12, all(a, b), to("c", "1")),
			made(2, 3, 9, 11, 13, all(a, b), to("d", "1"))}, "client 2's transaction at revision 13"},
		"stale read": {[]Transaction{begin, made(1, 3, 4, 0, 12, nil, to("a", "2")),
			made(2, 5, 6, 11, 0, finds(is("a", "1", 10)))}, "began after the end of client 1's"},
		"old read that overlaps": {[]Transaction{
			begin, made(1, 3, 6, 0, 12, nil, to("a", "2")), made(2, 5, 6, 11, 0, finds(is("a", "1", 10))),
		}, ""},
		"fractured read": {[]Transaction{begin, made(1, 3, 9, 0, 12, nil, to("a", "2"), to("b", "2")),
			made(2, 3, 9, 13, 0, finds(is("a", "2", 12), is("b", "1", 10)))}, "client 2's reads at revision 13"},
		"lost effect": {[]Transaction{begin, made(1, 3, 4, 11, 0, finds(is("a", "", 0)))},
			"it read [], but the replayed state is [{a 1 10}]"},
		"lost half": {[]Transaction{begin, made(1, 3, 4, 11, 0, all(a))}, "the replayed state is [{a 1 10} {b 1 10}]"},
		"doubled effect": {[]Transaction{
			begin, made(1, 3, 4, 0, 11, nil, to("a", "2")), made(2, 5, 6, 13, 0, finds(is("a", "1", 12))),
		}, "reads at revision 13"},
		"doubled, and unknown": {[]Transaction{
			begin, doubtful(to("a", "2")), made(2, 3, 9, 12, 0, finds(is("a", "2", 11))),
			made(2, 3, 9, 14, 0, finds(is("a", "2", 13))),
		}, "took effect at revision 11 and at 13"},
		"invented value": {[]Transaction{begin, made(1, 3, 4, 12, 0, finds(is("c", "7", 11)))},
			"the replayed state is []"},
		"read of the future": {[]Transaction{
			begin, made(1, 3, 4, 11, 0, finds(is("a", "2", 12))), made(2, 3, 4, 0, 12, nil, to("a", "2")),
		}, "reads at revision 11"},
		"two of one revision": {[]Transaction{begin, made(1, 1, 2, 0, 10, nil, to("c", "1"))},
			"has the same revision as"},
		"unknown, and done": {[]Transaction{
			begin, doubtful(to("a", "2"), to("c", "2")),
			made(2, 5, 6, 12, 0, all(Version{"a", "2", 11}, b, Version{"c", "2", 11})),
		}, ""},
		"unknown, and halved": {[]Transaction{
			begin, doubtful(to("a", "2"), to("c", "2")), made(2, 5, 6, 12, 0, all(Version{"a", "2", 11}, b)),
		}, "reads at revision 12"},
		"unknown, and not": {[]Transaction{begin, doubtful(to("a", "2")), made(2, 5, 6, 12, 0, all(a, b))}, ""},
		"unknown delete": {[]Transaction{
			begin, doubtful(Change{Key: "a", Delete: true}), made(2, 5, 6, 12, 0, all(b)),
			made(3, 5, 6, 12, 0, finds(is("a", "", 0))),
		}, ""},
		"unknown span delete": {[]Transaction{
			begin, doubtful(Change{Key: "a", To: "z", Delete: true}), made(2, 5, 6, 12, 0, all()),
			made(3, 7, 8, 13, 0, all()),
		}, ""},
		"deleted, and back": {[]Transaction{
			begin, doubtful(Change{Key: "a", To: "z", Delete: true}), made(2, 5, 6, 12, 0, all()),
			made(3, 7, 8, 13, 0, all(a, b)),
		}, "reads at revision 13"},
		"delete of a span": {[]Transaction{
			begin, made(1, 3, 4, 0, 11, nil, Change{Key: "a", To: "b", Delete: true}), made(2, 5, 6, 12, 0, all(b)),
		}, ""},
		"half a span deleted": {[]Transaction{
			begin, made(1, 3, 4, 0, 11, nil, Change{Key: "a", To: "z", Delete: true}), made(2, 5, 6, 12, 0, all(b)),
		}, "read [{b 1 10}], but the replayed state is []"},
		"delete": {[]Transaction{
			begin, made(1, 3, 4, 0, 11, nil, Change{Key: "a", Delete: true}), made(2, 5, 6, 12, 0, all(a, b)),
		}, "the replayed state is [{b 1 10}]"},
		"done before its call": {[]Transaction{
			begin, made(2, 1, 2, 12, 0, finds(is("a", "2", 11))), doubtful(to("a", "2")), made(3, 2, 3, 13, 0, nil),
		}, "began after the end of"},
	} {
		t.Run(name, func(t *testing.T) {
			err := CheckTransactions(x.history)
			if x.wrong == "" && err != nil || x.wrong != "" && (err == nil || !strings.Contains(err.Error(), x.wrong)) {
				t.Errorf("%v, want %q", err, x.wrong)
			}
		})
	}
}

// A single-key write counts as a transaction, unless it had no effect.
func TestSingleKeyWritesConvertToTransactions(t *testing.T) {
	for _, x := range []struct {
		in  Input
		out Output
		ok  bool
	}{
		{Input{Op: Put, Key: "a"}, Output{Revision: 7}, true},
		{Input{Op: Put, Key: "a"}, Output{Rejected: true}, false},
		{Input{Op: Put, Key: "a"}, Output{Unknown: true}, true},
		{Input{Op: Get, Key: "a"}, Output{Present: true}, false},
		{Input{Op: Get, Key: "a"}, Output{Unknown: true}, false},
		{Input{Op: Delete, Key: "a"}, Output{Present: true, Revision: 7}, true},
		{Input{Op: Delete, Key: "a"}, Output{Revision: 7}, false},
		{Input{Op: CompareSwap, Key: "a"}, Output{Swapped: true, Revision: 7}, true},
		{Input{Op: CompareSwap, Key: "a"}, Output{Revision: 7}, false},
	} {
		o := Operation{Client: 3, Input: x.in, Output: x.out, Call: 1, Return: 2}
		got, ok := o.Transaction()
		if ok != x.ok || ok && (got.Revision != x.out.Revision || got.Unknown != x.out.Unknown ||
			got.Changes[0].Delete != (x.in.Op == Delete)) {
			t.Errorf("%+v → %+v is %+v, %v", x.in, x.out, got, ok)
		}
	}
}

// right generates the history of a correct store, which executes transactions serially although
// their clients overlap in time.
func right(r *rand.Rand) (history []Transaction) {
	keys, revision := make(map[string]Version), uint64(0)
	for n := range 60 {
		revision += 1 + r.Uint64N(3)
		at := 10 * n
		t := Transaction{
			Client: n % 8, Call: time.Duration(at - r.IntN(40)), Return: time.Duration(at + 1 + r.IntN(40)),
		}
		for range r.IntN(3) {
			f := Read{From: string(rune('a' + r.IntN(6)))}
			if r.IntN(2) == 0 {
				f.To = "z"
			}
			for _, v := range keys {
				if v.Key == f.From || v.Key > f.From && v.Key < f.To {
					f.Found = append(f.Found, v)
				}
			}
			slices.SortFunc(f.Found, func(a, b Version) int { return strings.Compare(a.Key, b.Key) })
			t.Reads = append(t.Reads, f)
		}
		if t.Snapshot = revision; r.IntN(4) > 0 {
			t.Snapshot, t.Revision, t.Unknown = revision-1, revision, r.IntN(10) == 0
			for range 1 + r.IntN(2) {
				c := Change{
					Key: string(rune('a' + r.IntN(6))), Value: fmt.Sprint(n), Delete: !t.Unknown && r.IntN(4) == 0,
				}
				if t.Changes = append(t.Changes, c); c.Delete {
					delete(keys, c.Key)
				} else {
					keys[c.Key] = Version{c.Key, c.Value, revision}
				}
			}
			if t.Unknown {
				t.Revision = 0
			}
		}
		history = append(history, t)
	}
	r.Shuffle(len(history), func(i, j int) { history[i], history[j] = history[j], history[i] })
	return history
}

func TestCheckTransactionsAcceptsSerializableHistories(t *testing.T) {
	for seed := range uint64(1000) {
		if err := CheckTransactions(right(rand.New(rand.NewPCG(seed, 0)))); err != nil {
			t.Fatalf("seed %d: %v", seed, err)
		}
	}
}
