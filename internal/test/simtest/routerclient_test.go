package simtest

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// routerTime is how long a router may work on a request of a simulated client.
const routerTime = 3 * time.Second

// startRouted starts a client that speaks to the routers of nodes.
func (l *load) startRouted(w *World) {
	if w.nodes[0].placement == nil { // else the catalogue is written for placement
		w.after(100*time.Millisecond, w.writeCatalogue)
	}
	c := &keyClient{w: w, id: 6, leader: make(leaders), routed: true}
	l.clients = append(l.clients, c)
	w.after(w.between(500*time.Millisecond, time.Second), c.next)
}

// newRouter returns the router of a node's process. It finds ranges and leaders by itself, from the
// records that writeCatalogue writes and from the errors of replicas.
func (n *node) newRouter() *router.Router {
	w := n.w
	return router.New(router.Options{
		Store: n.store, Peers: n.peers, System: func() base.RangeDescriptor { return w.ranges[0] },
		Runtime: router.Runtime{
			AfterFunc:  func(d time.Duration, f func()) router.Timer { return n.afterFunc(d, f) },
			Background: func(f func()) { f() },
			Random:     func(d time.Duration) time.Duration { return w.between(0, d) },
		},
	})
}

// stopped is a timer of a process; true once it was stopped or has run.
type stopped bool

// Stop implements router.Timer.
func (t *stopped) Stop() bool {
	was := *t
	*t = true
	return !bool(was)
}

// afterFunc runs f in the process after d, if the process still lives.
func (n *node) afterFunc(d time.Duration, f func()) *stopped {
	t, life := new(stopped), n.life
	n.w.after(d, func() {
		if n.up && n.life == life {
			n.deliver(func() {
				if t.Stop() {
					f()
				}
			})
		}
	})
	return t
}

// writeCatalogue writes the records of the ranges as they are at first.
func (w *World) writeCatalogue() {
	txn := &mvcc.Txn{}
	for i := range w.ranges {
		d := &w.ranges[i]
		txn.Then = append(txn.Then, mvcc.Op{
			Kind: mvcc.OpPut, Span: base.PointSpan(catalogue.RangeKey(d.Span)), Value: catalogue.RangeTable.Encode(d),
		})
	}
	w.routeTxn(base.RequestAttempt{}, txn, func(_ *command.Result, err error) {
		if err != nil {
			w.after(w.backoff(), w.writeCatalogue)
		}
	})
}

// routeTxn has a router commit a transaction. The error is UnknownOutcome, or it means that nothing
// was done.
func (w *World) routeTxn(by base.RequestAttempt, txn *mvcc.Txn, done func(*command.Result, error)) {
	route(w, func(gw *node, answer func(*command.Result, error)) {
		begun := gw.router.BeginTxn(context.Background(), routerTime, by, txn,
			func(res *mvcc.TxnResult, at base.Timestamp, err error) {
				answer(&command.Result{Txn: res, Timestamp: at}, err)
			})
		if !begun { // the node has heard no time yet, with which it could name the request
			gw.store.Timestamps().FetchTimestamps(1, func(base.Timestamp, error) { answer(nil, errDown) })
		}
	}, done)
}

// routeRead has a router read the newest version of a key, or one that may be old.
func (w *World) routeRead(ask wire.ReadRequest, done func(*wire.ReadReply, error)) {
	read := ask.Reads[0].Span
	route(w, func(gw *node, answer func(*wire.ReadReply, error)) {
		if v := gw.store.Replica(w.owner(read.Start).Range); v != nil && v.Clean.Allows(gw.clock.Mono, read, 0) {
			w.count.Clean++
		}
		begun := gw.router.BeginRead(context.Background(), routerTime, ask, func(reply wire.ReadReply, err error) {
			answer(&reply, err)
		})
		if !begun {
			w.violated("the router of node %d does not begin a read", gw.id)
		}
	}, done)
}

// route has the router of any node that is up work on a request.
func route[T any](w *World, begin func(gw *node, answer func(T, error)), done func(T, error)) {
	gw := w.anyNode()
	inside(w, gw, routerTime, func(answer func(T, error)) { begin(gw, answer) }, func(v T, err error) {
		switch {
		case err == errDown:
			w.after(w.backoff(), func() { route(w, begin, done) })
			return
		case err == nil:
			w.count.Routed++
		case fault.KindOf(err) != fault.UnknownOutcome && !nothingDone(err):
			w.violated("a router answered: %v", err)
		}
		done(v, err)
	})
}
