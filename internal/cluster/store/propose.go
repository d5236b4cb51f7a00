package store

import (
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Propose submits a command to the local replica of a range; see replica.Proposal. The argument
// `from` is the node that received the command from a client, or 0 for an internal command. Until
// the callback `done` is called, the command counts against the memory limit in Options.Proposals.
func (s *Store) Propose(
	from base.NodeID, r base.RangeID, env []byte, deadline clock.Mono, done func(command.Result, error),
) {
	s.ProposePatiently(from, r, env, deadline, nil, done)
}

// ProposePatiently is like Propose, but the callback `queued` can prolong the deadline; see
// replica.Proposal.Queued.
func (s *Store) ProposePatiently(
	from base.NodeID, r base.RangeID, env []byte, deadline clock.Mono, queued rpc.Queued,
	done func(command.Result, error),
) {
	if len(env) > maxCommand {
		done(command.Result{}, rpc.TooLarge(len(env)))
		return
	}
	// Only the leader rejects a command for lack of space; a follower redirects it. A candidate
	// queues the command, so the error goes with it.
	noSpace := s.checkSpace(r, env)
	if noSpace != nil {
		if fault.KindOf(noSpace) == fault.QuotaExceeded {
			done = s.countQuotaRejection(done)
		}
		if v := s.Replica(r); v != nil && v.IsLeader {
			done(command.Result{}, noSpace)
			return
		}
	}
	held := s.opts.Proposals
	if r == base.SystemRange { // the system range gets few writes, and they are exempt from the memory limit
		held = nil
	}
	size := proposalCopies*len(env) + proposalOverheadBytes
	if !held.Take(size) {
		done(command.Result{}, fault.New(fault.Busy, "node %d has reached its memory limit for in-flight writes",
			s.opts.Node).OnRange(r).
			WithRemedy("back off and retry, or give the node more memory with --memory"))
		return
	}
	onResult := func(res command.Result, err error) {
		held.Put(size)
		if res.Outcome(err) != nil {
			reads, writes, _ := command.Touches(env)
			touched := append(reads, writes...)
			err = s.redirect(err, r, touched...)
			if res.Rejection != nil {
				res.Rejection = fault.As(s.redirect(res.Rejection, r, touched...))
			}
		}
		done(res, err)
	}
	s.Submit(r, &replica.Proposal{
		Envelope: env, From: from, Until: deadline, Queued: queued, NoSpace: noSpace, Done: onResult,
	})
}

// checkSpace returns an error if a command would add data to a nearly full disk, or to a keyspace
// that has reached its quota. A restore may exceed a quota.
func (s *Store) checkSpace(r base.RangeID, env []byte) error {
	if err := s.noRoom(r); err != nil && command.Grows(env) {
		return err
	}
	q := s.quotas.Load()
	if q == nil || len(q.Full) == 0 {
		return nil
	}
	v := s.Replica(r)
	if v == nil {
		return nil
	}
	i := slices.IndexFunc(q.Full, func(k wire.FullKeyspace) bool { return k.ID == v.Descriptor.Keyspace })
	if i < 0 {
		return nil
	}
	if h, err := command.DecodeHeader(env); err != nil || h.Kind.Loads() || !command.Grows(env) {
		return nil
	}
	name := q.Full[i].Name
	return fault.New(fault.QuotaExceeded, "keyspace %q has reached its quota, so it accepts no new data", name).
		WithRemedy("delete keys, or ask a cluster administrator to run `almanac keyspace alter %s --quota-bytes SIZE`",
			fault.ShellQuote(name))
}

// countQuotaRejection wraps a callback, so that a rejection for a quota appears in the metrics.
func (s *Store) countQuotaRejection(done func(command.Result, error)) func(command.Result, error) {
	return func(res command.Result, err error) {
		if fault.KindOf(err) == fault.QuotaExceeded {
			s.opts.Observe.Busy(observe.KeyspaceQuota)
		}
		done(res, err)
	}
}

// maxCommand is the maximum size of a command in bytes. It leaves space for the rest of the message
// that carries the command to a follower.
const maxCommand = transport.MaxMessage - 64<<10

// proposalCopies is how many copies of a command stay in memory until the command is applied.
// Besides the original, there is one copy in the log batch, and one in the outgoing frame for each
// of two followers.
const proposalCopies = 4

// proposalOverheadBytes estimates the memory that a proposal uses in addition to its command.
const proposalOverheadBytes = 1 << 10

// CheckRequestAge returns an error if a request is too old to be deduplicated.
func (s *Store) CheckRequestAge(id base.RequestID) error {
	local := command.Local{TimeJumps: s.opts.TimeJumps}
	return local.CheckRequestAge(id, base.TimestampAt(s.Timestamps().OracleTime()))
}
