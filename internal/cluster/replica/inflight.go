package replica

import (
	"cmp"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// inFlightCommands lists the commands that this leader has appended but not yet applied, in log
// order. The leader compares each read with the write sets of these commands. The read then waits
// only for the entries that affect it, instead of for the whole log.
type inFlightCommands []appendedCommand

type appendedCommand struct {
	dirty
	envelope []byte     // the encoded command; nil once its write set has been decoded
	at       clock.Mono // the time of the worker's iteration that appended it; 0 during that iteration
}

func (u *inFlightCommands) add(index uint64, envelope []byte) {
	*u = append(*u, appendedCommand{dirty: dirty{index: index}, envelope: envelope})
}

// noteTime records the time of the commands that were appended since the last call.
func (u inFlightCommands) noteTime(now clock.Mono) {
	for i := len(u) - 1; i >= 0 && u[i].at == 0; i-- {
		u[i].at = now
	}
}

// prune removes the commands that have been applied, and reports how long each was in flight. It
// returns when the last of them was appended, or 0 if there is none.
func (u *inFlightCommands) prune(applied uint64, now clock.Mono, committed func(time.Duration)) (last clock.Mono) {
	n := 0
	for ; n < len(*u) && (*u)[n].index <= applied; n++ {
		last = cmp.Or((*u)[n].at, now)
		committed(now.Sub(last))
	}
	clear((*u)[:n])
	*u = (*u)[n:]
	return last
}

// changes reports whether the command may affect a read of the given spans. It decodes the write
// set on first use.
func (c *appendedCommand) changes(read []base.Span) bool {
	if c.envelope != nil {
		c.all = true
		switch h, err := command.DecodeHeader(c.envelope); {
		case err != nil:
		case h.Kind == command.KindTxn, h.Kind == command.KindUpdate, h.Kind == command.KindPrewrite,
			h.Kind == command.KindResolve, h.Kind == command.KindLeases:
			c.writes, c.all = command.Changes(c.envelope)
		}
		c.envelope = nil
	}
	return c.all || overlap(c.writes, read)
}

// overlap reports whether any span in a overlaps any span in b.
func overlap(a, b []base.Span) bool {
	return slices.ContainsFunc(a, func(s base.Span) bool { return slices.ContainsFunc(b, s.Overlaps) })
}

// maxScannedCommands limits how many in-flight commands the leader checks for overlap with one
// read. If more commands are in flight, the read simply waits for all of them.
const maxScannedCommands = 256

// readIndex returns the index of the last log entry that may affect a read of the given spans.
// `applied` is the leader's applied index, and `last` is its last log index. If an entry's write
// set is unknown, readIndex assumes that the entry affects every read. The same holds for entries
// that are not in u, such as membership changes.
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
