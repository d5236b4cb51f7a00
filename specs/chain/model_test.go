// Package chain searches the states of a small chain for one that breaks a promise. It holds the
// same protocol as chain.qnt, by the same names. README.md says what it leaves out.
package chain

// size is the number of replicas.
const size = 3

// history is a log: a byte for each entry, the first one lowest. An entry holds its term, and what
// it is: the number of a write, 8 plus the epoch that it configures, or the seal with which the log
// ends before the range changes its protocol.
type history uint64

func (h history) length() (n uint8) {
	for ; h != 0; h >>= 8 {
		n++
	}
	return n
}

func (h history) upTo(n uint8) history { return h & (1<<(8*n) - 1) }

// at returns the nth entry, from 1 on; 0 if there is none.
func (h history) at(n uint8) history { return h >> (8 * (n - 1)) & 0xff }

func (h history) term(n uint8) history { return h.at(n) >> 4 }

func (h history) what(n uint8) uint8 { return uint8(h.at(n) & 0xf) }

func (h history) with(entry history) history { return h | entry<<(8*h.length()) }

// common returns the number of entries that two logs begin with together.
func common(a, b history) (n uint8) {
	for n < min(a.length(), b.length()) && a.at(n+1) == b.at(n+1) {
		n++
	}
	return n
}

func entry(term, what uint8) history { return history(term<<4 | what) }

const (
	seal       = 0
	configures = 8 // plus the epoch
)

type role uint8

const (
	out role = iota
	syncing
	joining
	serving
)

// record says who is in the chain in an epoch.
type record struct {
	term  uint8
	after uint8       // the present protocol's log begins behind this index
	path  [size]uint8 // the write path, from the head on: replicas from 1 on; 0: none
	roles [size]role
}

func (r *record) tail() (last uint8) {
	for _, x := range r.path {
		if x != 0 {
			last = x
		}
	}
	return last
}

// before returns the replica that feeds another one; 0: none does.
func (r *record) before(x uint8) (last uint8) {
	for _, y := range r.path {
		if y == x {
			return last
		}
		if y != 0 {
			last = y
		}
	}
	if r.roles[x-1] == syncing {
		return last
	}
	return 0
}

func (r *record) writes(x uint8) bool { return r.roles[x-1] >= joining }

// message is what a replica tells its neighbours in an epoch. In one epoch it only grows, so a message
// that is late, lost or doubled says no more than the newest one.
type message struct {
	log    history // which surely equals the head's
	saved  uint8   // of it
	commit uint8
}

// replica is one member. Its indexes count entries.
type replica struct {
	epoch    uint8 // the latest that it took part in, or was fenced at
	active   bool
	log      history // accepted
	disk     history // durable
	verified uint8
	commit   uint8
}

// applied returns how many entries are committed and saved.
func (r *replica) applied() uint8 { return min(r.commit, common(r.disk, r.log)) }

// effective says whether the replica applied the entry that configures its epoch.
func (r *replica) effective() bool {
	for n := r.applied(); n > 0; n-- {
		if what := r.log.what(n); what >= configures {
			return what-configures >= r.epoch
		}
	}
	return r.epoch == 1
}

// state is one state of the whole chain. States are compared, so what no longer matters is zero.
type state struct {
	records  [maxEpochs]record // by epoch, from 1 on
	latest   uint8             // epoch
	replicas [size]replica
	past     [maxEpochs][size]message // in epochs that a replica has left
	// leases has the epoch in which each replica was when its node asked for its lease; 0: it has
	// none.
	leases    [size]uint8
	committed history // ever
	written   uint8
	crashes   uint8
	seals     uint8
	broken    invariant
}

const maxEpochs = 5

// invariant is the name of an invariant in chain.qnt.
type invariant string

func (s *state) record(epoch uint8) *record { return &s.records[epoch-1] }

func (s *state) replica(x uint8) *replica { return &s.replicas[x-1] }

// lastMessage returns what a replica says, or said last, in an epoch.
func (s *state) lastMessage(epoch, x uint8) message {
	r := s.replica(x)
	if r.epoch != epoch || !r.active {
		return s.past[epoch-1][x-1]
	}
	return s.currentMessage(x)
}

// currentMessage returns what an active replica tells the others.
func (s *state) currentMessage(x uint8) message {
	r := s.replica(x)
	verified := r.verified
	if omit("forward-unverified") {
		verified = r.log.length()
	}
	return message{r.log.upTo(verified), min(r.verified, common(r.disk, r.log)), r.commit}
}

// leave ends a replica's part in its epoch.
func (s *state) leave(x uint8) {
	if r := s.replica(x); r.active {
		s.past[r.epoch-1][x-1] = s.currentMessage(x)
		r.active, r.verified = false, 0
	}
}

// end returns the seal of a replica's log; 0: there is none. What lies behind it is void.
func (s *state) end(x uint8) uint8 {
	r := s.replica(x)
	for n := s.record(r.epoch).after + 1; n <= r.log.length(); n++ {
		if r.log.what(n) == seal {
			return n
		}
	}
	return 0
}

// sealed says whether a replica has applied the end of its log.
func (s *state) sealed(x uint8) bool {
	end := s.end(x)
	return end != 0 && s.replica(x).applied() >= end
}

// commit raises what a replica knows to be committed.
func (s *state) commit(x, n uint8) {
	r := s.replica(x)
	if end := s.end(x); end != 0 {
		n = min(n, end)
	}
	if n = min(n, r.log.length()); n <= r.commit {
		return
	}
	r.commit = n
	if log := r.log.upTo(n); common(log, s.committed) < min(n, s.committed.length()) {
		s.broken = "agreement"
	} else if n > s.committed.length() {
		s.committed = log
	}
}

// install has a replica take part in an epoch as its record says.
func (s *state) install(x, epoch uint8) {
	r, to := s.replica(x), s.record(epoch)
	led := r.active && s.record(r.epoch).path[0] == x && s.record(r.epoch).term == to.term
	s.leave(x)
	if from := to.after; from > s.record(r.epoch).after {
		r.log = r.log.upTo(min(from, r.applied())) // the old protocol's log ends here
		r.disk = r.log
	}
	r.commit = min(r.commit, r.log.length())
	r.epoch, r.verified = epoch, r.commit
	r.active = to.roles[x-1] != out
	if to.path[0] != x {
		return
	}
	if to.term != epoch && !led && !omit("head-keeps-term") {
		r.active, r.verified = false, 0
		return
	}
	r.log = r.log.with(entry(to.term, configures+epoch))
	r.verified = r.log.length()
}

// leased says whether a replica's lease counts in its epoch.
func (s *state) leased(x uint8) bool {
	l := s.leases[x-1]
	return l != 0 && (l == s.replica(x).epoch || omit("lease-of-old-report"))
}

// check returns the promise that a state breaks; empty: none.
func (s *state) check() invariant {
	all := s.committed.length()
	for x := uint8(1); x <= size; x++ {
		r := s.replica(x)
		if s.record(s.latest).roles[x-1] == serving && common(r.disk, s.committed) < all {
			return "servingHoldCommitted"
		}
		if !r.active || s.sealed(x) {
			continue
		}
		in := s.record(r.epoch)
		if in.roles[x-1] == serving && s.leased(x) && (r.log.length() == r.applied() || omit("tail-query-skipped")) &&
			r.applied() < all {
			return "cleanReadsAreNewest"
		}
		if in.tail() == x && (s.leased(x) || omit("tail-without-lease")) &&
			(r.effective() || omit("tail-answers-early")) && r.commit < all {
			return "tailKnowsCommitted"
		}
		readIndex := r.log.length()
		if omit("head-commit") {
			readIndex = r.commit
		}
		if in.path[0] == x && s.leased(x) && s.end(x) == 0 && readIndex < all {
			return "headPromisesHold"
		}
	}
	return s.broken
}
