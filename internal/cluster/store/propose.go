package store

import (
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Propose asks the local replica of a range to order a command; see replica.Proposal. from is the
// node through which a client sent it; 0 if no client did. It holds a part of the share for
// proposals until it is answered.
func (s *Store) Propose(
	from base.NodeID, r base.RangeID, env []byte, deadline clock.Mono, done func(command.Result, error),
) {
	if len(env) > maxCommand {
		done(command.Result{}, rpc.TooLarge(len(env)))
		return
	}
	if err := s.disk.Scarce(r); err != nil && command.Grows(env) {
		if v := s.Replica(r); v != nil && v.IsLeader { // at a follower another node's disk counts
			done(command.Result{}, err)
			return
		}
	}
	held := s.opts.Proposals
	if r == base.SystemRange { // of the cluster itself, and few
		held = nil
	}
	size := proposalCopies*len(env) + proposalOverheadBytes
	if !held.Take(size) {
		done(command.Result{}, fault.New(fault.Busy, "the memory of node %d that is for proposals is used up",
			s.opts.Node).OnRange(r).
			WithRemedy("back off and try again, or give the node more memory with --memory"))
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
	s.Submit(r, &replica.Proposal{Envelope: env, From: from, Until: deadline, Done: onResult})
}

// maxCommand is the greatest length of a command. It leaves room for the rest of the message that
// takes the command to a follower.
const maxCommand = transport.MaxMessage - 64<<10

// proposalCopies is how many times a command is in memory until it is applied: as it came,
// in the batch for the log, and in the frames to two followers.
const proposalCopies = 4

// proposalOverheadBytes is about the memory that a proposal takes besides its command.
const proposalOverheadBytes = 1 << 10
