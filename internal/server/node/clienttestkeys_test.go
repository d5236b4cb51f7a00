package node

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// key returns a key of this conversation.
func (c *conversation) key(name string) []byte { return []byte(c.topic + "/" + name) }

// versions describes versions of keys without their revisions, which no two servers share.
func (c *conversation) versions(kvs ...client.KeyValue) (texts []any) {
	for _, kv := range kvs {
		name := strings.TrimPrefix(string(kv.Key), c.topic+"/")
		texts = append(texts, name, string(kv.Value), kv.Version, kv.CreateRevision == kv.ModRevision, kv.Lease)
	}
	return texts
}

func (c *conversation) get(what, name string, o ...client.ReadOption) {
	c.Helper()
	kv, err := c.KV.Get(c.ctx(), c.key(name), o...)
	if kv == nil {
		c.heard(what, err, "none")
		return
	}
	c.heard(what, err, c.versions(*kv)...)
}

func (c *conversation) read(what string, span client.Span, o client.RangeOptions, read ...client.ReadOption) {
	c.Helper()
	r, err := c.KV.Range(c.ctx(), span, o, read...)
	if err != nil {
		c.heard(what, err)
		return
	}
	c.heard(what, nil, append(c.versions(r.KVs...), r.Count, r.More)...)
}

// put writes a key and returns the revision.
func (c *conversation) put(name, value string) uint64 {
	c.Helper()
	revision, err := c.KV.Put(c.ctx(), c.key(name), []byte(value))
	c.well(err)
	return revision
}

func talkAboutKeys(c *conversation) {
	all := client.Prefix(c.key(""))
	first := c.put("a", "1")
	second := c.put("a", "2")
	c.put("b", "1")
	last := c.put("c", "")
	c.get("the newest", "a")
	c.get("an old one", "a", client.At(first))
	c.get("before it was there", "b", client.At(second))
	c.get("the future", "a", client.At(1<<62))
	c.get("at no revision", "a", client.At(0))
	c.get("bounded", "a", client.Bounded(time.Second))
	c.get("bounded by nothing", "a", client.Bounded(0))
	c.get("too many versions behind", "a", client.Versions(1001))
	c.read("all", all, client.RangeOptions{})
	c.read("all as they were", all, client.RangeOptions{}, client.At(second))
	c.read("some", all, client.RangeOptions{Limit: 2})
	c.read("as many as there are", all, client.RangeOptions{Limit: 3})
	c.read("only their names", all, client.RangeOptions{KeysOnly: true})
	c.read("only their number", all, client.RangeOptions{CountOnly: true, Limit: 1})
	c.read("a negative limit", all, client.RangeOptions{Limit: -1})
	c.read("between", client.Between(c.key("a"), c.key("c")), client.RangeOptions{})
	c.read("between nothing", client.Between(c.key("c"), c.key("a")), client.RangeOptions{})
	c.read("one that is not there", client.Key(c.key("x")), client.RangeOptions{})

	write := func(what string, _ uint64, err error) { c.heard(what, err) }
	put := func(what string, key []byte) {
		revision, err := c.KV.Put(c.ctx(), key, nil)
		write(what, revision, err)
	}
	put("no key", nil)
	put("a long key", bytes.Repeat([]byte("k"), 4097))
	revision, err := c.KV.PutIfAbsent(c.ctx(), c.key("a"), nil)
	write("a key that exists", revision, err)
	revision, err = c.KV.CompareAndPut(c.ctx(), c.key("a"), nil, first)
	write("another revision", revision, err)
	revision, err = c.KV.CompareAndPut(c.ctx(), c.key("a"), []byte("3"), second)
	write("the right revision", revision, err)

	remove := func(what string, span client.Span) {
		d, err := c.KV.Delete(c.ctx(), span)
		c.heard(what, err, d.Deleted)
	}
	remove("two", client.Between(c.key("a"), c.key("c")))
	remove("them again", client.Between(c.key("a"), c.key("c")))
	remove("no key", client.Key(nil))
	c.get("deleted", "a")
	c.get("before it was deleted", "a", client.At(last))
	c.put("a", "new")
	c.get("made anew", "a")

	scan := func(what string, o client.ScanOptions) {
		for kv, err := range c.KV.Scan(c.ctx(), all, o) {
			c.heard(what, err, c.versions(kv)...)
		}
	}
	scan("scan", client.ScanOptions{})
	scan("scan of the past", client.ScanOptions{Revision: last})
	scan("scan backwards", client.ScanOptions{Reverse: true, KeysOnly: true})
	scan("scan of the future", client.ScanOptions{Revision: 1 << 62})
	remove("all", all)
}

// A condition holds in memory if it holds in a cluster, whatever it compares and how.
func talkAboutCompares(c *conversation) {
	created := c.put("a", "m")
	changed := c.put("a", "m")
	holds := func(what string, condition client.Compare) {
		r, err := c.KV.Txn(c.ctx(), client.Txn{If: []client.Compare{condition}})
		c.well(err)
		c.heard(what, nil, r.Succeeded)
	}
	relations := map[client.Relation]string{
		client.Equal: "=", client.Greater: ">", client.Less: "<", client.NotEqual: "!=",
	}
	for _, relation := range []client.Relation{client.Equal, client.Greater, client.Less, client.NotEqual} {
		for _, name := range []string{"a", "none"} {
			key, with := c.key(name), name+relations[relation]
			for _, value := range []string{"", "a", "m", "mm", "z"} {
				holds("value "+with+value, client.CompareValue(key, relation, []byte(value)))
			}
			for by := range uint64(3) {
				text := with + []string{"less", "same", "more"}[by]
				holds("version "+text, client.CompareVersion(key, relation, int64(by)+1))
				holds("created "+text, client.CompareCreated(key, relation, created+by-1))
				holds("modified "+text, client.CompareModified(key, relation, changed+by-1))
			}
			holds("no version "+with, client.CompareVersion(key, relation, 0))
		}
	}
	_, err := c.KV.Delete(c.ctx(), client.Prefix(c.key("")))
	c.well(err)
}

// results notes the results of a transaction, also those of nested ones.
func (c *conversation) results(what string, r *client.TxnResult) {
	c.heard(what, nil, r.Succeeded, len(r.Results))
	for _, o := range r.Results {
		if o.Range != nil {
			c.heard(what, nil, append(c.versions(o.Range.KVs...), o.Range.Count, o.Range.More)...)
		}
		if o.Txn != nil {
			c.results(what+", nested", o.Txn)
		}
		c.heard(what, nil, o.Deleted)
	}
}

func talkAboutTransactions(c *conversation) {
	c.put("a", "1")
	do := func(what string, t client.Txn) {
		c.Helper()
		r, err := c.KV.Txn(c.ctx(), t)
		if err != nil {
			c.heard(what, err)
			return
		}
		c.results(what, r)
	}
	all := client.Prefix(c.key(""))
	put := func(name, value string) client.Op { return client.OpPut(c.key(name), []byte(value)) }
	read, absent := client.OpRange(all, client.RangeOptions{}), client.CompareVersion(c.key("b"), client.Equal, 0)
	do("nothing", client.Txn{})
	do("reads", client.Txn{Then: []client.Op{read, client.OpRange(all, client.RangeOptions{CountOnly: true})}})
	// The nested condition sees the state before the first write.
	nested := client.Txn{
		If: []client.Compare{absent}, Then: []client.Op{put("c", "then")}, Else: []client.Op{put("c", "else")},
	}
	do("writes that are read", client.Txn{
		If: []client.Compare{absent}, Then: []client.Op{put("b", "1"), read, client.OpTxn(nested), read},
	})
	do("the other branch", client.Txn{
		If: []client.Compare{absent}, Then: []client.Op{put("b", "2")},
		Else: []client.Op{client.OpDelete(client.Key(c.key("b"))), read},
	})
	do("a key twice", client.Txn{Then: []client.Op{put("d", "1"), put("d", "2")}})
	do("a key put and deleted", client.Txn{Then: []client.Op{put("d", "1"), client.OpDelete(all)}})
	do("a key in both branches", client.Txn{Then: []client.Op{put("d", "1")}, Else: []client.Op{put("d", "2")}})
	do("a key here and nested", client.Txn{Then: []client.Op{put("c", "1"), client.OpTxn(nested)}})
	do("two deletes of a key", client.Txn{
		Then: []client.Op{client.OpDelete(all), client.OpDelete(client.Key(c.key("a"))), read},
	})
	do("no key", client.Txn{Then: []client.Op{client.OpPut(nil, nil)}})
	do("a compare of no key", client.Txn{If: []client.Compare{client.CompareVersion(nil, client.Equal, 0)}})
	deep := client.Txn{Then: []client.Op{read}}
	for range 15 {
		deep = client.Txn{Then: []client.Op{client.OpTxn(deep)}}
	}
	do("16 deep", deep)
	do("17 deep", client.Txn{Then: slices.Repeat([]client.Op{client.OpTxn(deep)}, 1)})
}

// talkAtRandom says the same to every server: few keys, so that the operations often concern each
// other.
func talkAtRandom(c *conversation) {
	r := rand.New(rand.NewPCG(7, 7))
	revisions := []uint64{c.put("a", "1")}
	key := func() []byte { return c.key(string(rune('a' + r.IntN(4)))) }
	value := func() []byte { return []byte{byte('0' + r.IntN(3))} }
	near := func() uint64 { return revisions[r.IntN(len(revisions))] + r.Uint64N(3) - 1 }
	span := func() client.Span {
		from, to := key(), append(key(), '~')
		return []client.Span{client.Key(from), client.Prefix(c.key("")), client.Between(from, to)}[r.IntN(3)]
	}
	compare := func() client.Compare {
		relation := client.Relation(r.IntN(4))
		return []client.Compare{
			client.CompareValue(key(), relation, value()), client.CompareVersion(key(), relation, r.Int64N(4)),
			client.CompareCreated(key(), relation, near()), client.CompareModified(key(), relation, near()),
		}[r.IntN(4)]
	}
	var txn func(depth int) client.Txn
	ops := func(depth int) (list []client.Op) {
		for range r.IntN(4) {
			op := []client.Op{
				client.OpPut(key(), value()), client.OpDelete(span()),
				client.OpRange(span(), client.RangeOptions{Limit: r.Int64N(3)}),
			}[r.IntN(3)]
			if depth < 3 && r.IntN(4) == 0 {
				op = client.OpTxn(txn(depth + 1))
			}
			list = append(list, op)
		}
		return list
	}
	txn = func(depth int) client.Txn {
		return client.Txn{If: []client.Compare{compare()}, Then: ops(depth), Else: ops(depth)}
	}
	for range 300 {
		result, err := c.KV.Txn(c.ctx(), txn(0))
		if err == nil {
			revisions = append(revisions, result.Revision)
			c.results("txn", result)
		} else {
			c.heard("txn", err)
		}
		c.read("all", client.Prefix(c.key("")), client.RangeOptions{})
	}
	c.read("the past", client.Prefix(c.key("")), client.RangeOptions{}, client.At(revisions[len(revisions)/2]))
	_, err := c.KV.Delete(c.ctx(), client.Prefix(c.key("")))
	c.well(err)
}

// Clients in other languages may make each call by itself, and ask for more than the one of this
// module does.
func talkWithoutStream(c *conversation) {
	kv := almanacv1.NewKVClient(c.conn)
	put := func(what string, r *almanacv1.PutRequest) {
		r.Key = c.key("a")
		p, err := kv.Put(c.ctx(), r)
		c.heard(what, nil, grpcstatus.Code(err), string(p.GetPrevKv().GetValue()), p.GetRevision() > 0)
	}
	put("first", &almanacv1.PutRequest{Value: []byte("1"), PrevKv: true})
	put("second", &almanacv1.PutRequest{Value: []byte("2"), PrevKv: true})
	put("a key that exists", &almanacv1.PutRequest{IfAbsent: true})
	put("two conditions", &almanacv1.PutRequest{IfAbsent: true, IfRevision: 5})
	put("a lease", &almanacv1.PutRequest{Lease: 5})
	g, err := kv.Get(c.ctx(), &almanacv1.GetRequest{Key: c.key("a")})
	c.heard("get", err, string(g.GetKv().GetValue()), g.GetRevision() > 0)
	found, err := kv.Range(c.ctx(), &almanacv1.RangeRequest{Key: c.key("a"), End: c.key("b"), Prefix: true})
	c.heard("two spans", nil, grpcstatus.Code(err), found.GetCount())
	t, err := kv.Txn(c.ctx(), &almanacv1.TxnRequest{
		Then: []*almanacv1.Op{{Op: &almanacv1.Op_Put{Put: &almanacv1.PutRequest{Key: c.key("a"), IfAbsent: true}}}},
	})
	c.heard("a condition inside a transaction", nil, grpcstatus.Code(err), t.GetSucceeded())
	t, err = kv.Txn(c.ctx(), &almanacv1.TxnRequest{Then: []*almanacv1.Op{{}}})
	c.heard("an empty operation", nil, grpcstatus.Code(err), t.GetSucceeded())
	d, err := kv.Delete(c.ctx(), &almanacv1.DeleteRequest{Key: c.key("a"), PrevKv: true})
	c.heard("deleted", err, d.GetDeleted(), len(d.GetPrevKvs()), string(d.GetPrevKvs()[0].GetValue()))
}
