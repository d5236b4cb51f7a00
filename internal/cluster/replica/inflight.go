package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// inFlightCommands are the commands that this orderer has appended and not applied yet, in the order of the
// log. By them it knows which reads need not wait for the end of the log.
type inFlightCommands []appendedCommand

type appendedCommand struct {
	dirty
	envelope []byte // nil once it is known what the command may change
}

func (u *inFlightCommands) add(index uint64, envelope []byte) {
	*u = append(*u, appendedCommand{dirty{index: index}, envelope})
}

// prune forgets the commands that are applied.
func (u *inFlightCommands) prune(applied uint64) {
	n := 0
	for n < len(*u) && (*u)[n].index <= applied {
		n++
	}
	clear((*u)[:n])
	*u = (*u)[n:]
}

// changes says whether a read of some spans may find something else once the command is applied.
func (c *appendedCommand) changes(read []base.Span) bool {
	if c.envelope != nil {
		c.all = true
		switch h, err := command.DecodeHeader(c.envelope); {
		case err != nil:
		case h.Kind == command.KindTxn, h.Kind == command.KindUpdate, h.Kind == command.KindPrewrite,
			h.Kind == command.KindResolve:
			c.writes, c.all = command.Changes(c.envelope)
		}
		c.envelope = nil
	}
	return c.all || overlap(c.writes, read)
}

// overlap says whether some keys are in both lists.
func overlap(a, b []base.Span) bool {
	return slices.ContainsFunc(a, func(s base.Span) bool { return slices.ContainsFunc(b, s.Overlaps) })
}

// maxScannedCommands bounds how many commands are looked at for a read.
const maxScannedCommands = 256

// readIndex returns the last entry of the log that a read of some spans must see, if applied is what the
// orderer has applied and last the end of its log. Entries that it did not append as commands, such
// as changes of members, may change anything, and so may what it does not know.
func (u inFlightCommands) readIndex(applied, last uint64, read []base.Span) uint64 {
	if len(read) == 0 || last-applied > maxScannedCommands {
		return last
	}
	for i := len(u) - 1; last > applied; i, last = i-1, last-1 {
		if i < 0 || u[i].index != last || u[i].changes(read) {
			return last
		}
	}
	return last
}
