package keys

import (
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"

	"github.com/almanacdb/almanac/internal/core/timetext"
)

// readFlags select the consistency of a read and the replica that serves it.
type readFlags struct {
	consistency string
	rev, from   uint64
	explain     bool
}

func (f *readFlags) add(flags *pflag.FlagSet) {
	flags.Uint64Var(&f.rev, "rev", 0, "read the data as of this revision (the timestamp of a write)")
	flags.StringVar(&f.consistency, "consistency", "linearizable", Consistencies)
	flags.Uint64Var(&f.from, "from", 0, "ID of the node that must serve the read; 0 means any node")
	flags.BoolVar(&f.explain, "explain", false,
		"also show which node served the read, which read method it used, and how stale the result may be")
}

// options returns the read options that the flags select. With --explain, it also returns a
// ReadInfo, which the read will fill in. Otherwise the ReadInfo is nil.
func (f *readFlags) options(flags *pflag.FlagSet) (list []client.ReadOption, info *client.ReadInfo, err error) {
	read, err := ReadOption(f.consistency)
	switch {
	case err != nil:
		return nil, nil, err
	case !flags.Changed("rev"):
	case f.rev == 0:
		return nil, nil, cli.Usagef("--rev must be greater than 0")
	case flags.Changed("consistency"):
		return nil, nil, cli.Usagef("--rev and --consistency cannot be combined")
	default:
		read = client.At(f.rev)
	}
	list = []client.ReadOption{read, client.ReadFrom(client.Node(f.from))}
	if f.explain {
		info = new(client.ReadInfo)
		list = append(list, client.Explain(info))
	}
	return list, info, nil
}

// Consistencies is the help text of the flag --consistency.
const Consistencies = "read consistency: linearizable, at=REVISION, bounded=AGE, versions=N or local"

// ReadOption parses the value of the flag --consistency.
func ReadOption(s string) (client.ReadOption, error) {
	if s == "linearizable" {
		return client.ReadOption{}, nil
	}
	if s == "local" {
		return client.Local(), nil
	}
	name, operand, _ := strings.Cut(s, "=")
	switch name {
	case "at":
		if rev, err := strconv.ParseUint(operand, 10, 64); err == nil && rev > 0 {
			return client.At(rev), nil
		}
		return client.ReadOption{}, cli.Usagef("--consistency at=%s: the revision must be an integer greater than 0",
			operand)
	case "bounded":
		if d, err := timetext.ParseSpan(operand); err == nil && d >= time.Millisecond && d <= time.Hour {
			return client.Bounded(d), nil
		}
		return client.ReadOption{}, cli.Usagef(
			"--consistency bounded=%s: the age must be between 1ms and 1h, as in bounded=5s",
			operand)
	case "versions":
		if n, err := strconv.ParseUint(operand, 10, 32); err == nil && n >= 1 && n <= 1000 {
			return client.Versions(uint32(n)), nil
		}
		return client.ReadOption{}, cli.Usagef("--consistency versions=%s: the number must be between 1 and 1000",
			operand)
	}
	return client.ReadOption{}, cli.Usagef(
		"--consistency %q is unknown; use linearizable, at=REVISION, bounded=AGE, versions=N or local", s)
}

// addReadInfo adds the --explain columns to r, unless info is nil.
func addReadInfo(r *cli.Record, info *client.ReadInfo) *cli.Record {
	if info == nil {
		return r
	}
	r.Num("node_id", int64(info.Node)).Str("path", info.Path)
	if r.Num("staleness_ms", max(-1, info.Staleness.Milliseconds())); info.Staleness < 0 {
		r.Shown("unknown")
	}
	return r.Num("versions_behind", int64(info.Behind)).Num("epoch", int64(info.Epoch))
}
