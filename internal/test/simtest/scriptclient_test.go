package simtest

import (
	"context"
	"fmt"
	"strings"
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

// attempt is a request of a script. answer is "" until there is one.
type attempt struct{ answer string }

func (a *attempt) say(s string) {
	if a.answer == "" {
		a.answer = s
	}
}

// clientCommands are requests. "begin NAME request" starts one, and "await NAME" prints its
// result. "finish NAME" waits without printing a result that may vary. The other commands wait
// for their requests.
var clientCommands = map[string]func(*script, []string, args) (string, error){
	"put": waited("put"), "del": waited("del"), "get": waited("get"), "publish": waited("publish"),
	"cancel": waited("cancel"), "move": waited("move"), "split": waited("split"),
	"settle": waited("settle"), "policy": waited("policy"), "delete": waited("delete"), "join": waited("join"),
	"reset": waited("reset"), "letter": waited("letter"), "retention": waited("retention"),
	"snapshot": waited("snapshot"), "again": waited("again"), "backup": waited("backup"),
	"begin": func(s *script, words []string, _ args) (string, error) {
		if len(words) < 2 {
			return "", fmt.Errorf("begin what? NAME put k=v")
		}
		at, err := s.request(words[1], words[2:])
		s.begun[words[0]] = at
		return "", err
	},
	"await": func(s *script, words []string, _ args) (string, error) {
		at := s.begun[words[0]]
		if at == nil {
			return "", fmt.Errorf("nothing of this name was begun")
		}
		return s.await(at)
	},
	"finish": func(s *script, words []string, _ args) (string, error) {
		for _, name := range words {
			if at := s.begun[name]; at == nil {
				return "", fmt.Errorf("%s was not begun", name)
			} else if _, err := s.await(at); err != nil {
				return "", err
			}
		}
		return "", nil
	},
	"clients": func(s *script, _ []string, _ args) (string, error) {
		s.w.load.startKeys(s.w)
		return "", nil
	},
	// subscribe events group=1 via=n2 [ack=no]
	"subscribe": func(s *script, _ []string, a args) (string, error) {
		via, err := s.node(a.named["via"])
		s.members++
		m := s.w.newMember(s.members, base.GroupID(a.number("group")), rangeNamed(a.at(0)))
		m.via = via
		m.holds = a.named["ack"] == "no"
		s.w.after(0, m.open)
		return "", err
	},
}

// waited returns a command that makes a request and waits for it.
func waited(kind string) func(*script, []string, args) (string, error) {
	return func(s *script, words []string, _ args) (string, error) {
		at, err := s.request(kind, words)
		if err != nil {
			return "", err
		}
		return s.await(at)
	}
}

func (s *script) await(at *attempt) (string, error) {
	s.w.runUntil(s.w.mono().Add(time.Minute), func() bool { return at.answer != "" })
	if at.answer == "" && len(s.w.broken) == 0 {
		return "", fmt.Errorf("no answer in a minute")
	}
	return at.answer, nil
}

// request sends a request. Every request accepts via= for the gateway's node, to= for a node that
// is asked exactly once, and within= for its time limit. Writes with the same request= are tries of
// one write.
func (s *script) request(kind string, words []string) (*attempt, error) {
	s.w.runFor(time.Microsecond) // requests that begin when others end would count as concurrent
	a := parseArgs(words)
	via, err := s.node(a.named["via"])
	if err != nil {
		return nil, err
	}
	r := &scriptRequest{
		w: s.w, via: via, range_: base.DefaultRange, deadline: s.w.mono().Add(a.duration("within", 5*time.Second)),
	}
	if to, ok := a.named["to"]; ok {
		if r.to, err = s.node(to); err != nil {
			return nil, err
		}
	}
	if name, ok := a.named["request"]; ok {
		if r.repeated = s.repeated[name]; r.repeated == nil {
			r.repeated = &repeated{id: s.w.newRequest(scriptClient)}
			s.repeated[name] = r.repeated
		}
	}
	delete(a.named, "request")
	delete(a.named, "via")
	delete(a.named, "to")
	delete(a.named, "within")
	at := &attempt{}
	switch kind {
	case "put":
		for k, v := range a.named {
			r.put(k, v, at)
		}
	case "del":
		r.del(a.at(0), at)
	case "get":
		r.get(a.at(0), a.at(1) == "newest", at)
	case "split":
		r.split(a.at(0), at)
	case "publish":
		r.publish(a, at)
	case "cancel", "move":
		r.change(kind, a, at)
	case "settle":
		return at, r.settle(a, at)
	case "policy":
		r.policy(a, at)
	case "delete":
		r.delete(a, at)
	case "join":
		r.join(a, at)
	case "reset":
		r.reset(a, at)
	case "retention":
		r.retention(a, at)
	case "letter":
		return at, r.letter(a, at)
	case "snapshot":
		r.snapshot(nil, func(shot *snapshot) { s.shots[a.at(0)] = shot }, at)
	case "again":
		shot := s.shots[a.at(0)]
		if shot == nil {
			return nil, fmt.Errorf("there is no snapshot %q", a.at(0))
		}
		r.snapshot(shot, nil, at)
	case "backup": // what it has is judged
		c := &backupClient{w: s.w, via: via, then: func(err error) { at.say(inKind(err)) }}
		c.begin(r.deadline.Sub(s.w.mono()))
	default:
		return nil, fmt.Errorf("no such request")
	}
	return at, nil
}

// scriptRequest is a request under way. It goes through a gateway to the node that it believes
// to be the orderer, and is repeated while nothing was done.
type scriptRequest struct {
	w        *World
	via, to  *node
	range_   base.RangeID
	hint     base.NodeID
	tries    int
	deadline clock.Mono
	repeated *repeated // nil: the caller tries once
}

// repeated is a write that its caller tries through several gateways. The caller listens to the
// last one only.
type repeated struct {
	id    base.RequestID
	tries int
	begun base.Timestamp // the latest timestamp then
	end   func(lincheck.Output)
}

// target returns the node to ask next.
func (r *scriptRequest) target() base.NodeID {
	if r.to != nil {
		return r.to.id
	}
	if r.hint != 0 {
		return r.hint
	}
	if r.via.up {
		if v := r.via.store.Replica(r.range_); v != nil && v.Leader != 0 {
			return v.Leader
		}
	}
	nodes := r.w.nodesOf(r.range_)
	return nodes[r.tries%len(nodes)]
}

// send makes a call until it is answered or its time is over. It then passes the last error to
// done.
func (r *scriptRequest) send(m wire.Method, body []byte, done func([]byte, error)) {
	timeout := max(time.Millisecond, r.deadline.Sub(r.w.mono()))
	r.w.askFor(timeout, r.via, r.target(), m, r.range_, body, func(b []byte, err error) {
		switch {
		case err == nil || !nothingDone(err) && !(m != wire.MethodPropose && fault.KindOf(err) == fault.UnknownOutcome),
			r.to != nil, r.w.mono() > r.deadline:
			done(b, err)
		default:
			r.tries++
			r.hint = fault.As(err).Leader
			r.w.after(20*time.Millisecond, func() { r.send(m, body, done) })
		}
	})
}

// propose proposes a command and prints the result.
func (r *scriptRequest) propose(h command.Header, body any, at *attempt, done func(*command.Result, error)) {
	env, err := command.Encode(h, body)
	if err != nil {
		r.w.violated("a script's command does not encode: %v", err)
		return
	}
	r.send(wire.MethodPropose, env, func(b []byte, err error) {
		var res *command.Result
		if err == nil {
			if res, err = command.DecodeResult(b); err == nil && res.Rejection != nil {
				err = res.Rejection
			}
		}
		done(res, err)
		at.say(inKind(err))
	})
}

func inKind(err error) string {
	if err == nil {
		return "ok"
	}
	return strings.ReplaceAll(fault.KindOf(err).String(), "_", " ")
}

const scriptClient = 100

func (r *scriptRequest) write(in lincheck.Input, op mvcc.Op, at *attempt, done func(*command.Result) lincheck.Output) {
	d := r.w.owner(logical(in.Key))
	r.range_ = d.Range
	h, q := command.Header{Kind: command.KindTxn, SpanEpoch: d.SpanEpoch}, r.repeated
	if q == nil {
		q = &repeated{}
	}
	if q.tries++; q.tries == 1 {
		q.begun, q.end = r.w.load.latest, r.w.operation(scriptClient, in)
	}
	h.RequestAttempt = base.RequestAttempt{Request: q.id, IsRetry: q.tries > 1}
	begun, try := q.begun, q.tries
	end := func(out lincheck.Output) {
		if try == q.tries && q.end != nil {
			q.end(out)
			q.end = nil
		}
	}
	r.propose(h, &mvcc.Txn{Then: []mvcc.Op{op}}, at, func(res *command.Result, err error) {
		switch {
		case err == nil:
			r.w.stamped(begun, res.Timestamp)
			out := done(res)
			out.Revision = uint64(res.Timestamp)
			end(out)
		case fault.KindOf(err) == fault.UnknownOutcome:
			end(lincheck.Output{Unknown: true})
		default:
			end(lincheck.Output{Rejected: true})
		}
	})
}

func (r *scriptRequest) put(key, value string, at *attempt) {
	op := mvcc.Op{Kind: mvcc.OpPut, Span: base.PointSpan(logical(key)), Value: []byte(value)}
	r.write(lincheck.Input{Op: lincheck.Put, Key: key, Value: value}, op, at,
		func(res *command.Result) lincheck.Output {
			r.w.load.acked = append(r.w.load.acked,
				ackedWrite{key: key, value: value, stamp: res.Timestamp, at: r.w.mono()})
			return lincheck.Output{}
		})
}

func (r *scriptRequest) del(key string, at *attempt) {
	op := mvcc.Op{Kind: mvcc.OpDelete, Span: base.PointSpan(logical(key))}
	r.write(lincheck.Input{Op: lincheck.Delete, Key: key}, op, at, func(res *command.Result) lincheck.Output {
		r.w.load.acked = append(r.w.load.acked,
			ackedWrite{key: key, deleted: true, stamp: res.Timestamp, at: r.w.mono()})
		return lincheck.Output{Present: res.Txn.Ops[0].Deleted > 0}
	})
}

// split splits the range that owns a key there.
func (r *scriptRequest) split(key string, at *attempt) {
	d := r.w.owner(logical(key))
	r.range_ = d.Range
	r.w.splits++
	body := &command.Split{Key: logical(key), Right: base.RangeID(100 + r.w.splits), ConfigEpoch: d.ConfigEpoch}
	r.propose(command.Header{Kind: command.KindSplit, SpanEpoch: d.SpanEpoch}, body, at,
		func(*command.Result, error) {})
}

// get reads a key at the gateway's own replica after the orderer has allowed it (K4). With
// newest it uses no timestamp.
func (r *scriptRequest) get(key string, newest bool, at *attempt) {
	end := r.w.operation(scriptClient, lincheck.Input{Op: lincheck.Get, Key: key})
	begun := r.w.load.latest
	req := wire.ReadRequest{Newest: newest, Reads: []wire.Read{{Span: base.PointSpan(logical(key))}}}
	read := r.read
	if newest && r.w.chained() { // a chain's replicas answer by themselves
		read = r.route
	}
	read(req, func(reply *wire.ReadReply, err error) {
		if err != nil {
			end(lincheck.Output{Unknown: true})
			at.say(inKind(err))
			return
		}
		if !newest {
			r.w.stamped(begun, reply.At)
		}
		kvs := reply.Results[0].KVs
		if len(kvs) == 0 {
			end(lincheck.Output{})
			at.say("none")
			return
		}
		end(lincheck.Output{Present: true, Value: string(kvs[0].Value)})
		at.say(string(kvs[0].Value))
	})
}

// read asks for a barrier and reads at the gateway's replica.
func (r *scriptRequest) read(req wire.ReadRequest, done func(*wire.ReadReply, error)) {
	body := (&wire.ReadIndex{At: req.At, Newest: req.Newest}).Append(nil)
	r.send(wire.MethodReadIndex, body, func(b []byte, err error) {
		var m wire.ReadIndexReply
		if err == nil {
			err = m.Decode(b)
		}
		if err != nil {
			done(nil, err)
			return
		}
		const limit = time.Second
		inside(r.w, r.via, 2*limit, func(answer func(*wire.ReadReply, error)) {
			r.via.store.Submit(r.range_, &replica.Wait{Mark: m.Mark, Until: r.via.clock.Mono().Add(limit),
				Done: func(err error) {
					if err != nil {
						answer(nil, err)
						return
					}
					reply, err := r.via.store.ReadLocal(nil, r.range_, req.Reads, m.At)
					answer(&reply, err)
				}})
		}, func(reply *wire.ReadReply, err error) {
			if err == nil || r.to != nil || r.w.mono() > r.deadline {
				done(reply, err)
				return
			}
			r.tries++
			r.hint = fault.As(err).Leader
			r.w.after(20*time.Millisecond, func() { r.read(req, done) })
		})
	})
}

// route has the router of the gateway read a key.
func (r *scriptRequest) route(req wire.ReadRequest, done func(*wire.ReadReply, error)) {
	limit := max(time.Millisecond, r.deadline.Sub(r.w.mono()))
	inside(r.w, r.via, limit+time.Second, func(answer func(*wire.ReadReply, error)) {
		begun := r.via.router.BeginRead(context.Background(), limit, req, func(reply wire.ReadReply, err error) {
			answer(&reply, err)
		})
		if !begun {
			r.w.violated("the router of node %d does not begin a read", r.via.id)
		}
	}, done)
}

// snapshot reads all keys at a fresh timestamp, or again at that of before.
func (r *scriptRequest) snapshot(before *snapshot, keep func(*snapshot), at *attempt) {
	req := wire.ReadRequest{Reads: []wire.Read{{Span: keys.KeyspaceSpan(base.DefaultKeyspace)}}}
	if before != nil {
		req.At = before.at
	}
	r.read(req, func(reply *wire.ReadReply, err error) {
		if err != nil {
			at.say(inKind(err))
			return
		}
		s := fingerprint(reply.At, reply.Results[0].KVs)
		switch {
		case before == nil:
			r.w.load.shots = append(r.w.load.shots, s)
			keep(s)
			at.say(fmt.Sprintf("%d keys", s.n))
		case *s == *before:
			at.say("the same")
		default:
			r.w.violated("invariant 11: at %v there were %d keys, %x; now there are %d, %x",
				s.at, before.n, before.sum, s.n, s.sum)
			at.say("another")
		}
	})
}

// The command is: publish e1 [keyed] [due=500ms] [part=0]. due is true time from now on.
func (r *scriptRequest) publish(a args, at *attempt) {
	w := r.w
	p := &publisher{w: w}
	part := base.Partition(a.number("part"))
	r.range_ = rangeOf(part)
	events := []timeline.NewEvent{{MessageID: a.at(0), Payload: []byte("x")}}
	if a.at(1) == "keyed" {
		events[0].OrderingKey = orderingKey(a.at(0))
	}
	if due := a.duration("due", 0); due != 0 {
		events[0].DueMS = w.trueMS() + due.Milliseconds()
	}
	asked := w.trueMS()
	body := &timeline.Publish{
		Batches: []timeline.Batch{{Partition: base.PartitionID{Topic: topic, Partition: part}, Events: events}},
	}
	r.propose(command.Header{Kind: command.KindPublish, SpanEpoch: 1}, body, at, func(res *command.Result, err error) {
		p.answered(part, &events[0], 0, asked, res, err)
	})
}

// changeAnswers are the answers to cancels and moves.
var changeAnswers = map[timeline.ChangeResult]string{
	timeline.ResultCancelled: "cancelled", timeline.ResultWithdrawn: "withdrawn",
	timeline.ResultDelivered:        "handed out",
	timeline.ResultAlreadyCancelled: "already cancelled", timeline.ResultNotFound: "not found",
	timeline.ResultMoved: "moved", timeline.ResultDue: "already due",
}

// The command is: cancel e1 [part=0], or move e1 due=500ms [part=0].
func (r *scriptRequest) change(kind string, a args, at *attempt) {
	e, ref := knownEvent{id: a.at(0), partition: base.Partition(a.number("part"))}, timeline.Ref{MessageID: a.at(0)}
	r.range_ = rangeOf(e.partition)
	say := func(res *command.Result, err error) {
		if err == nil {
			at.say(changeAnswers[res.Changes[0].Result])
		}
	}
	if kind == "cancel" {
		r.propose(command.Header{Kind: command.KindCancel, SpanEpoch: 1},
			&timeline.Cancel{Partition: partition(e.partition), Events: []timeline.Ref{ref}}, at,
			func(res *command.Result, err error) {
				r.w.cancelled(e, ref, res, err)
				say(res, err)
			})
		return
	}
	m := &timeline.Move{
		Partition: partition(e.partition), Event: ref, DueMS: r.w.trueMS() + a.duration("due", 0).Milliseconds(),
	}
	r.propose(command.Header{Kind: command.KindMove, SpanEpoch: 1}, m, at, func(res *command.Result, err error) {
		r.w.moved(e, m.DueMS, res, err)
		say(res, err)
	})
}
