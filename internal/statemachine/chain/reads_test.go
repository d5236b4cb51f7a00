package chain

import (
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// read begins a linearizable read at a replica.
func (w *world) read(p *peer) {
	if p.machine == nil {
		return
	}
	r := &read{at: p, life: p.life, floor: w.floor}
	if r.stamp = w.rng.IntN(4) == 0; r.stamp {
		if to := p.status().Leader; to != 0 {
			w.ask(r, to)
		}
		return
	}
	switch reads := p.machine.Reads(w.now, w.now); reads.Way {
	case replication.ReadHere:
		r.index = reads.Index
		w.reads = append(w.reads, r)
	case replication.ReadClean:
		if p.machine.Status().LastIndex == p.applied { // no entry might touch the keys
			w.count.clean++
			w.see(r)
			return
		}
		w.ask(r, reads.Replica)
	case replication.ReadElsewhere:
		w.ask(r, reads.Replica)
	}
}

// ask asks the tail or the head from where on a replica may answer a read.
func (w *world) ask(r *read, to base.ReplicaID) {
	w.post(message{do: func() {
		if p := w.peer(to); p.machine != nil {
			st := p.machine.Status()
			p.asks = append(p.asks, question{r, w.now, st.LastIndex, st.Term})
		}
	}})
}

// answer answers the questions that wait at a replica, if it can.
func (w *world) answer(p *peer) {
	p.asks = slices.DeleteFunc(p.asks, func(q question) bool {
		st := p.machine.Status()
		r := *q.read // a question may have come twice
		if q.stamp {
			if !st.IsLeader || st.Term != q.term {
				return true
			}
			if p.applied < st.TermStart || !p.machine.Confirm(w.now, q.since, w.rng.IntN(2) == 0) {
				return false
			}
			r.index = q.last
			w.count.stamped++
		} else {
			reads := p.machine.Reads(w.now, q.since)
			if reads.Way != replication.ReadHere {
				return reads.Way != replication.ReadLater
			}
			r.index = reads.Index
			w.count.asked++
		}
		w.post(message{do: func() {
			if r.life == r.at.life {
				w.reads = append(w.reads, &r)
			}
		}})
		return true
	})
	if len(p.asks) > 10 {
		p.asks = p.asks[1:]
	}
}

// see ends a read: it shows what its replica has applied.
func (w *world) see(r *read) {
	if r.at.applied < r.floor {
		w.fail("replica %d shows %d after %d was seen", r.at.id, r.at.applied, r.floor)
	}
	w.floor = max(w.floor, r.at.applied)
}

// finishReads ends the reads whose replicas have applied enough.
func (w *world) finishReads() {
	w.reads = slices.DeleteFunc(w.reads, func(r *read) bool {
		if r.life != r.at.life {
			return true
		}
		if r.at.applied < r.index || w.rng.IntN(2) == 0 {
			return false
		}
		w.see(r)
		return true
	})
	if len(w.reads) > 20 {
		w.reads = w.reads[1:]
	}
}

// truncate gives up the beginning of a log, as far as its host may.
func (w *world) truncate(p *peer) {
	if p.machine == nil {
		return
	}
	to := p.flushed
	if keep := p.machine.Status().Keep; keep != 0 {
		to = min(to, keep-1)
	}
	if to = min(to, p.log.Last(), p.disk.Last(), p.machine.saving.saved, math.MaxInt64); to > p.log.start.Index {
		p.log.truncate(to)
		p.disk.truncate(to)
	}
}
