package placement

import (
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// checkProtectable rejects a protection that comes too late, because a deletion cannot be stopped.
func (t *owners) checkProtectable(name string, protected bool, deletion catalogue.Deletion) error {
	if _, begun := t.deletions[deletion]; begun && protected {
		return fault.New(fault.Invalid, "cannot protect %q: its deletion has already begun", name)
	}
	return nil
}

// errProtected is the error of a deletion. `kind` is "topic" or "keyspace".
func errProtected(kind, name string) error {
	remedy := "remove the protection with `almanac topic alter %s --protect=false`"
	if kind == "keyspace" {
		remedy = "remove the protection with `almanac keyspace alter %s --protect=false`"
	}
	return fault.New(fault.Invalid, "cannot delete %s %q: it is protected", kind, name).
		WithRemedy(remedy, fault.ShellQuote(name))
}
