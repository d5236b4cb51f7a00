package chain

import "fmt"

// limits bound a search.
type limits struct{ epochs, writes, crashes, seals uint8 }

// action describes a state transition. Its format string takes x, a replica, and also n if n is not
// 0.
type action struct {
	format string
	x, n   uint8
}

func (h action) String() string {
	if h.n == 0 {
		return fmt.Sprintf(h.format, h.x)
	}
	return fmt.Sprintf(h.format, h.x, h.n)
}

// visit calls f with each successor state of s, and with the action that leads to it.
func (s *state) visit(l limits, f func(next *state, by action)) {
	perform := func(by action, change func(n *state)) {
		next := *s
		if change(&next); next != *s {
			next.lease()
			next.forget()
			f(&next, by)
		}
	}
	do := func(what string, x uint8, change func(n *state)) { perform(action{format: what, x: x}, change) }
	for x := uint8(1); x <= size; x++ {
		r := s.replica(x)
		if r.active {
			if leads := s.record(r.epoch).path[0] == x && s.end(x) == 0; leads && s.written < l.writes {
				do("head %d accepts a write", x, func(n *state) { n.write(x) })
			}
			if leads := s.record(r.epoch).path[0] == x && s.end(x) == 0; leads && s.seals < l.seals {
				do("head %d seals the log", x, func(n *state) { n.seal(x) })
			}
			do("%d receives an entry", x, func(n *state) { n.receive(x) })
			do("%d learns the commit index", x, func(n *state) { n.learnCommit(x) })
		}
		do("%d saves its log", x, func(n *state) { n.replica(x).disk = r.log })
		for epoch := r.epoch + 1; epoch <= s.latest; epoch++ {
			perform(action{"%d installs epoch %d", x, epoch}, func(n *state) { n.install(x, epoch) })
		}
		if s.crashes < l.crashes {
			do("%d crashes and restarts", x, func(n *state) { n.crash(x) })
		}
	}
	if s.latest < l.epochs {
		s.reconfigure(func(to record, description string, x uint8) {
			do(description, x, func(n *state) {
				n.latest++
				*n.record(n.latest) = to
				for y, was := range s.record(s.latest).roles {
					if was >= joining && to.roles[y] < joining && !omit("lease-not-waited") {
						n.leases[y] = 0 // placement has waited for the lease to expire
					}
				}
			})
		})
	}
}

// lease grants every lease that placement may grant. Granting one later would only allow fewer
// reads, so the search need not explore that.
func (s *state) lease() {
	for x := range s.replicas {
		r := &s.replicas[x]
		if r.active && r.epoch == s.latest || omit("grant-to-stale") || omit("lease-of-old-report") && !r.active {
			s.leases[x] = r.epoch
		}
	}
}

// forget clears the past messages that no replica can still receive, to reduce the number of
// states.
func (s *state) forget() {
	for epoch := uint8(1); epoch <= s.latest; epoch++ {
		for x := uint8(1); x <= size; x++ {
			needed := false
			for y := uint8(1); y <= size; y++ {
				r := s.replica(y)
				needed = needed || y != x && (r.epoch < epoch || r.epoch == epoch && r.active)
			}
			if !needed {
				s.past[epoch-1][x-1] = message{}
			}
		}
	}
}

func (s *state) write(x uint8) {
	r := s.replica(x)
	s.written++
	r.log = r.log.with(entry(s.record(r.epoch).term, s.written))
	r.verified = r.log.length()
}

func (s *state) seal(x uint8) {
	r := s.replica(x)
	s.seals++
	r.log = r.log.with(entry(s.record(r.epoch).term, seal))
	r.verified = r.log.length()
}

// receive appends the next entry from the replica's predecessor, and truncates local entries that
// conflict with it.
func (s *state) receive(x uint8) {
	r := s.replica(x)
	before := s.record(r.epoch).before(x)
	if before == 0 {
		return
	}
	from := s.lastMessage(r.epoch, before).log
	next := r.verified + 1
	if from.length() < next || r.verified > 0 && from.term(r.verified) != r.log.term(r.verified) {
		return
	}
	switch held := r.log.at(next); {
	case held != 0 && r.log.term(next) == from.term(next):
		if held != from.at(next) {
			s.broken = "oneEntryPerMark"
		}
	case held != 0 && omit("not-truncated"):
	default:
		if held != 0 && next <= r.commit {
			s.broken = "agreement"
		}
		r.log = r.log.upTo(r.verified).with(from.at(next))
	}
	r.verified = next
}

// learnCommit advances a replica's commit index. The tail commits the entries that the whole write
// path has saved, and the other replicas learn the commit index from the tail.
func (s *state) learnCommit(x uint8) {
	r := s.replica(x)
	in := s.record(r.epoch)
	if in.tail() != x {
		s.commit(x, min(s.lastMessage(r.epoch, in.tail()).commit, r.verified))
		return
	}
	all := s.currentMessage(x).saved
	for _, y := range in.path {
		if y != 0 && !omit("commits-on-own-save") {
			all = min(all, s.lastMessage(r.epoch, y).saved)
		}
	}
	s.commit(x, all)
}

// crash restarts a replica from its disk. The replica loses its commit index, except that it
// remembers having applied the seal.
func (s *state) crash(x uint8) {
	applied := uint8(0)
	if s.sealed(x) && !omit("end-forgotten") {
		applied = s.end(x)
	}
	s.leave(x)
	s.crashes++
	r := s.replica(x)
	r.log, r.commit, s.leases[x-1] = r.disk, applied, 0
}

// reconfigure calls offer with each record that placement may write next.
func (s *state) reconfigure(offer func(to record, description string, x uint8)) {
	now := s.record(s.latest)
	write := func(to record, description string, x uint8) {
		head := to.path[0]
		if head == 0 || to.roles[head-1] != serving || now.roles[head-1] != serving && !omit("join-as-head") {
			return
		}
		if h := s.replica(head); head != now.path[0] || !h.active {
			to.term = s.latest + 1
		}
		offer(to, description, x)
	}
	if to, x := s.nextProtocolRecord(now); x != 0 {
		offer(to, "placement changes the protocol, and %d becomes the head", x)
	}
	for _, x := range now.path {
		if x != 0 && !s.replica(x).active {
			write(*now, "placement starts a new epoch because %d is inactive", x)
		}
	}
	for x := uint8(1); x <= size; x++ {
		r, to := s.replica(x), *now
		switch now.roles[x-1] {
		case out:
			to.roles[x-1] = syncing
			write(to, "placement marks %d as syncing", x)
		case syncing:
			for at := range to.path {
				if at > 0 && to.path[at-1] == 0 || at == 0 && !omit("join-as-head") {
					continue
				}
				to = *now
				copy(to.path[at+1:], now.path[at:])
				to.path[at], to.roles[x-1] = x, joining
				if omit("joined-counts-as-serving") || omit("join-as-head") {
					to.roles[x-1] = serving
				}
				write(to, "placement adds %d to the write path", x)
			}
			continue
		case joining:
			if r.active && r.epoch == s.latest && r.effective() {
				to.roles[x-1] = serving
				write(to, "placement marks %d as serving", x)
			}
		}
		if now.writes(x) {
			to = *now
			to.roles[x-1], to.path = out, [size]uint8{}
			n := 0
			for _, y := range now.path {
				if y != x && y != 0 {
					to.path[n] = y
					n++
				}
			}
			write(to, "placement removes %d from the write path", x)
		}
	}
}

// nextProtocolRecord returns the first record of the next protocol, and its head. Replicas that
// have applied the seal become serving, and the others become syncing. The head is 0 if no replica
// has applied the seal.
func (s *state) nextProtocolRecord(now *record) (to record, head uint8) {
	to = record{term: s.latest + 1, roles: now.roles}
	n := 0
	for _, x := range now.path {
		if x == 0 {
			continue
		}
		if sealed := s.sealed(x) && s.record(s.replica(x).epoch).after == now.after; sealed {
			to.after = s.end(x)
		} else if !omit("switch-with-laggard") {
			to.roles[x-1] = syncing
			continue
		}
		to.path[n], to.roles[x-1] = x, serving
		n++
	}
	if to.after == 0 {
		return to, 0
	}
	return to, to.path[0]
}
