package simtest

import (
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// keyClient does one operation after another.
type keyClient struct {
	w        *World
	id       int
	n        int
	leader   leaders
	routed   bool              // it speaks to the routers of nodes, as clients do
	seen     map[string]string // the last value that this client read or wrote, for compares
	final    int               // number of keys read after the faults
	finished bool
}

// ackedWrite is a write whose answer reached a client.
type ackedWrite struct {
	key     string
	value   string
	deleted bool
	stamp   base.Timestamp
	at      clock.Mono // when the answer came
}

const (
	keysAtOnce = 4
	// keyLife is how long a key is used. An operation with an unknown outcome stays open
	// forever, and many of them on one key make the check expensive.
	keyLife = 2500 * time.Millisecond
)

func keyName(i int) string { return fmt.Sprintf("k%03d", i) }

// keysSoFar returns how many keys have been used.
func (w *World) keysSoFar() int {
	return (int(time.Duration(w.mono())/keyLife) + 1) * keysAtOnce
}

func logical(key string) []byte { return keys.User(base.DefaultKeyspace, []byte(key)) }

func (c *keyClient) idle() bool     { return c.finished }
func (c *keyClient) String() string { return fmt.Sprintf("client %d", c.id) }

// next begins the next operation. After the faults, it reads all keys.
func (c *keyClient) next() {
	w := c.w
	key := keyName(w.keysSoFar() - 1 - w.rng.IntN(keysAtOnce))
	if w.load.stopping {
		if c.final >= w.keysSoFar() {
			c.finished = true
			return
		}
		key = keyName(c.final)
		c.get(key)
		return
	}
	switch k := w.rng.IntN(10); {
	case k < 4:
		c.get(key)
	case k < 7:
		c.put(key)
	case k < 9 && w.updates && w.chance(0.6):
		c.update(key)
	case k < 9:
		c.swap(key)
	default:
		c.del(key)
	}
}

func (c *keyClient) later() { c.w.after(c.w.between(time.Millisecond, 60*time.Millisecond), c.next) }

func (c *keyClient) value() string {
	c.n++
	return fmt.Sprintf("%d.%d", c.id, c.n)
}

func (c *keyClient) note(key, value string) {
	if c.seen == nil {
		c.seen = make(map[string]string)
	}
	c.seen[key] = value
}

func (c *keyClient) put(key string) {
	in := lincheck.Input{Op: lincheck.Put, Key: key, Value: c.value()}
	op := mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(logical(key)), Value: []byte(in.Value)}
	c.write(in, &mvcc.Txn{Then: []mvcc.Op{op}}, func(res *command.Result) lincheck.Output {
		c.note(key, in.Value)
		c.w.load.acked = append(c.w.load.acked,
			ackedWrite{key: key, value: in.Value, stamp: res.Timestamp, at: c.w.mono()})
		return lincheck.Output{}
	})
}

func (c *keyClient) del(key string) {
	in := lincheck.Input{Op: lincheck.Delete, Key: key}
	op := mvcc.Op{Kind: mvcc.OpDelete, Span: base.PointSpan(logical(key))}
	c.write(in, &mvcc.Txn{Then: []mvcc.Op{op}}, func(res *command.Result) lincheck.Output {
		c.w.load.acked = append(c.w.load.acked,
			ackedWrite{key: key, deleted: true, stamp: res.Timestamp, at: c.w.mono()})
		return lincheck.Output{Present: res.Txn.Ops[0].Deleted > 0}
	})
}

func (c *keyClient) swap(key string) {
	in := lincheck.Input{Op: lincheck.CompareSwap, Key: key, Value: c.value()}
	span := base.PointSpan(logical(key))
	cmp := mvcc.Compare{Span: span, Target: mvcc.TargetValue, Relation: mvcc.Equal}
	if v, ok := c.seen[key]; ok {
		in.Expect, cmp.Value = v, []byte(v)
	} else {
		in.Absent = true
		cmp.Target = mvcc.TargetVersion
	}
	op := mvcc.Op{Kind: mvcc.OpPut, Span: span, Value: []byte(in.Value)}
	c.write(in, &mvcc.Txn{Compares: []mvcc.Compare{cmp}, Then: []mvcc.Op{op}},
		func(res *command.Result) lincheck.Output {
			if res.Txn.Succeeded {
				c.note(key, in.Value)
				c.w.load.acked = append(c.w.load.acked,
					ackedWrite{key: key, value: in.Value, stamp: res.Timestamp, at: c.w.mono()})
			}
			return lincheck.Output{Swapped: res.Txn.Succeeded}
		})
}

// update reads a key at a snapshot, and writes it if nobody has done so since. For the checker,
// that is a swap which succeeds.
func (c *keyClient) update(key string) {
	w, span := c.w, base.PointSpan(logical(key))
	w.read(c.leader, wire.ReadRequest{Reads: []wire.Read{{Span: span}}}, 2*time.Second,
		func(reply *wire.ReadReply, err error) {
			if err != nil {
				c.later()
				return
			}
			in := lincheck.Input{Op: lincheck.CompareSwap, Key: key, Value: c.value(), Absent: true}
			if kvs := reply.Results[0].KVs; len(kvs) > 0 {
				in.Absent, in.Expect = false, string(kvs[0].Value)
			}
			u := &mvcc.Update{
				Snapshot: reply.At, Reads: []base.Span{span},
				Writes: []mvcc.Write{{Key: span.Start, Value: []byte(in.Value)}},
			}
			w.after(w.between(0, 20*time.Millisecond), func() { // while the client decides
				end, begun := w.operation(c.id, in), w.load.latest
				h := command.Header{
					Kind: command.KindUpdate, RequestAttempt: base.RequestAttempt{Request: w.newRequest(c.id)},
				}
				w.propose(c.leader, span.Start, h, u, 2*time.Second, func(res *command.Result, err error) {
					switch {
					case err == nil:
						w.stamped(begun, res.Timestamp)
						c.note(key, in.Value)
						w.load.acked = append(w.load.acked,
							ackedWrite{key: key, value: in.Value, stamp: res.Timestamp, at: w.mono()})
						end(lincheck.Output{Swapped: true, Revision: uint64(res.Timestamp)})
					case fault.KindOf(err) == fault.UnknownOutcome:
						end(lincheck.Output{Unknown: true})
					default:
						end(lincheck.Output{Rejected: true})
					}
					c.later()
				})
			})
		})
}

// write proposes a transaction until its outcome is known or its time is over.
func (c *keyClient) write(in lincheck.Input, txn *mvcc.Txn, answer func(*command.Result) lincheck.Output) {
	end := c.w.operation(c.id, in)
	begun := c.w.load.latest
	h := command.Header{Kind: command.KindTxn}
	if c.w.chance(0.8) {
		h.Request = c.w.newRequest(c.id)
	}
	done := func(res *command.Result, err error) {
		switch {
		case err == nil:
			c.w.stamped(begun, res.Timestamp)
			out := answer(res)
			out.Revision = uint64(res.Timestamp)
			end(out)
		case fault.KindOf(err) == fault.UnknownOutcome:
			end(lincheck.Output{Unknown: true})
		default:
			end(lincheck.Output{Rejected: true})
		}
		c.later()
	}
	if c.routed {
		c.w.routeTxn(h.RequestAttempt, txn, done)
		return
	}
	c.w.propose(c.leader, logical(in.Key), h, txn, 2*time.Second, done)
}

// newRequest names a write that a client tries for the first time now. The client knows no later
// time than that of the last answer, like one that was told the oracle's time long ago.
func (w *World) newRequest(client int) (id base.RequestID) {
	if w.load.latest != 0 {
		w.load.requests++
		id = base.RequestID{
			Client: uint64(client) + 1, Number: base.RequestNumberAt(w.load.latest.Millis()) + w.load.requests,
		}
	}
	return id
}

// propose proposes a command to the range that owns a key, and repeats that while nothing was done.
// If the command has a request id, propose also repeats it while its outcome is unknown. The error
// is UnknownOutcome, or it means that nothing was done.
func (w *World) propose(
	l leaders, key []byte, h command.Header, body any, limit time.Duration, done func(*command.Result, error),
) {
	deadline := w.mono().Add(limit)
	done = w.witness(body, done)
	var try func()
	try = func() {
		d := w.route(key)
		r := d.Range
		h.SpanEpoch = d.SpanEpoch
		env, err := command.Encode(h, body)
		if err != nil {
			w.violated("a client's command does not encode: %v", err)
			return
		}
		w.ask(w.anyNode(), l.pick(w, r), wire.MethodPropose, r, env, func(b []byte, err error) {
			var res *command.Result
			if err == nil {
				if res, err = command.DecodeResult(b); err == nil && res.Rejection != nil {
					err = res.Rejection
				}
			}
			if w.forgets && h.Request != (base.RequestID{}) && !h.IsRetry && w.chance(0.1) {
				err = errLost // the client misses the answer
			}
			unknown := fault.KindOf(err) == fault.UnknownOutcome
			switch {
			case err == nil && hidesEarlierPublish(h, res):
				done(nil, errLost)
				return
			case err == nil || unknown && h.Request == (base.RequestID{}) || expected(h.Kind, err):
				if h.IsRetry {
					w.count.Retried++
				}
				done(res, err)
				return
			case !unknown && !nothingDone(err):
				w.violated("a command of kind %d for range %d was answered: %v", h.Kind, r, err)
				return
			}
			h.IsRetry = h.IsRetry || unknown
			switch {
			case w.mono() <= deadline:
				l.learn(r, err)
				pause := w.backoff()
				if unknown && w.forgets {
					// until the first try is nearly old enough to be collected
					pause = w.between(0, command.RequestWindow)
				}
				w.after(pause, try)
			case h.IsRetry:
				done(nil, errLost)
			default:
				done(nil, err)
			}
		})
	}
	try()
}

// hidesEarlierPublish reports whether a transaction's lock has rejected an event of a retried
// publish. An earlier attempt may then still arrive, and publish that event.
func hidesEarlierPublish(h command.Header, res *command.Result) bool {
	return h.IsRetry && slices.ContainsFunc(res.Published, func(p timeline.Published) bool {
		return p.Rejection != nil && p.Rejection.Kind == fault.Locked
	})
}

// stamped checks that a timestamp is above the latest one that was known when its operation
// began, so that timestamps agree with real time (T4, K3).
func (w *World) stamped(begun, at base.Timestamp) {
	if at <= begun {
		w.violated("invariant 2: an operation at %v began after one at %v was over", at, begun)
	}
	w.load.latest = max(w.load.latest, at)
}

func (c *keyClient) get(key string) {
	end := c.w.operation(c.id, lincheck.Input{Op: lincheck.Get, Key: key})
	req := wire.ReadRequest{Newest: c.w.chance(0.4), Reads: []wire.Read{{Span: base.PointSpan(logical(key))}}}
	begun := c.w.load.latest
	done := func(reply *wire.ReadReply, err error) {
		if err == nil && !req.Newest {
			c.w.stamped(begun, reply.At)
		}
		if err != nil {
			end(lincheck.Output{Unknown: true})
			c.later()
			return
		}
		var out lincheck.Output
		if kvs := reply.Results[0].KVs; len(kvs) > 0 {
			out = lincheck.Output{Present: true, Value: string(kvs[0].Value)}
			c.note(key, out.Value)
		} else {
			delete(c.seen, key)
		}
		end(out)
		if c.w.load.stopping {
			c.final++
		}
		c.later()
	}
	if (c.routed || c.w.chained()) && req.Newest { // a chain's replicas answer by themselves
		c.w.routeRead(req, done)
		return
	}
	c.w.read(c.leader, req, 2*time.Second, done)
}

// read does a linearizable read or a read at a timestamp in one range, at the orderer or at the
// gateway's replica. It tries until its time is over.
func (w *World) read(l leaders, req wire.ReadRequest, limit time.Duration, done func(*wire.ReadReply, error)) {
	deadline := w.mono().Add(limit)
	var r base.RangeID
	var try func()
	finish := func(reply *wire.ReadReply, err error) {
		switch {
		case err == nil:
			done(reply, nil)
		case fault.KindOf(err) == fault.Compacted && req.At != 0 && req.At < w.load.asked:
			w.count.Compacted++
			done(nil, err)
		case !nothingDone(err) && fault.KindOf(err) != fault.UnknownOutcome &&
			(fault.KindOf(err) != fault.Compacted || req.At != 0):
			w.violated("a read was answered: %v", err)
		case w.mono() > deadline:
			done(nil, err)
		default:
			l.learn(r, err)
			w.after(w.backoff(), try)
		}
	}
	try = func() {
		r = w.owner(req.Reads[0].Span.Start).Range
		if w.chance(0.5) {
			w.readFollower(l, r, req, finish)
			return
		}
		w.ask(w.anyNode(), l.pick(w, r), wire.MethodRead, r, req.Append(nil), func(b []byte, err error) {
			reply := new(wire.ReadReply)
			if err == nil {
				err = reply.Decode(b)
			}
			finish(reply, err)
		})
	}
	try()
}

// readFollower reads at a replica after the orderer has allowed it: barrier, wait, read (K4).
func (w *World) readFollower(l leaders, r base.RangeID, req wire.ReadRequest, done func(*wire.ReadReply, error)) {
	nodes := w.nodesOf(r)
	gw := w.node(nodes[w.rng.IntN(len(nodes))])
	body := (&wire.ReadIndex{At: req.At, Newest: req.Newest}).Append(nil)
	w.ask(gw, l.pick(w, r), wire.MethodReadIndex, r, body, func(b []byte, err error) {
		var m wire.ReadIndexReply
		if err == nil {
			err = m.Decode(b)
		}
		if err != nil {
			done(nil, err)
			return
		}
		const limit = time.Second
		inside(w, gw, 2*limit, func(answer func(clock.Mono, error)) {
			gw.store.Submit(r, &replica.Wait{Mark: m.Mark, Until: gw.clock.Mono().Add(limit), Done: func(err error) {
				answer(0, err)
			}})
		}, func(_ clock.Mono, err error) {
			if err != nil {
				done(nil, err)
				return
			}
			inside(w, gw, limit, func(answer func(*wire.ReadReply, error)) {
				reply, err := gw.store.ReadLocal(nil, r, req.Reads, m.At)
				answer(&reply, err)
			}, func(reply *wire.ReadReply, err error) {
				w.count.FollowerReads++
				done(reply, err)
			})
		})
	})
}
