package keys

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
)

// comparison is one condition on a key. It is used in the `if` statements of a script and in event
// guards.
type comparison struct {
	key      []byte
	target   string // exists, absent, value, version, create or mod
	relation client.Relation
	value    []byte
	number   uint64
}

var relations = map[string]client.Relation{
	"=": client.Equal, "!=": client.NotEqual, "<": client.Less, ">": client.Greater,
}

// comparison parses `KEY exists`, `KEY absent`, or `KEY TARGET OPERATOR OPERAND`.
func (p *parser) comparison() (c comparison, err error) {
	if c.key, err = p.key(); err != nil {
		return c, err
	}
	what, err := p.next("exists, absent, value, version, create or mod")
	if err != nil {
		return c, err
	}
	switch c.target = strings.ToLower(what.text); c.target {
	case "exists", "absent":
		return c, nil
	case "value", "version", "create", "mod":
	default:
		return c, fmt.Errorf("column %d: expected \"exists\", \"absent\", \"value\", \"version\", \"create\" or "+
			"\"mod\" after the key, but found %q",
			what.column, what.text)
	}
	how, err := p.next("=, !=, < or >")
	if err != nil {
		return c, err
	}
	known := false
	if c.relation, known = relations[how.text]; !known {
		return c, fmt.Errorf("column %d: expected =, !=, < or >, but found %q", how.column, how.text)
	}
	if c.target == "value" {
		c.value, err = p.value()
		return c, err
	}
	w, err := p.next("the number")
	if err != nil {
		return c, err
	}
	if c.number, err = strconv.ParseUint(w.text, 10, 64); err != nil {
		return c, fmt.Errorf("column %d: expected a non-negative integer, but found %q", w.column, w.text)
	}
	return c, nil
}

// in returns a condition that evaluates the comparison within a transaction, in the given keyspace.
func (c *comparison) in(keyspace string) condition {
	return func(ctx context.Context, tx *client.Tx) (bool, error) {
		kv, err := tx.WithKeyspace(keyspace).Get(ctx, c.key)
		return err == nil && c.holds(kv), err
	}
}

// holds reports whether the comparison is true for kv, which is nil if the key does not exist.
func (c *comparison) holds(kv *client.KeyValue) bool {
	relates := func(d int) bool {
		return c.relation == client.Equal && d == 0 || c.relation == client.NotEqual && d != 0 ||
			c.relation == client.Less && d < 0 ||
			c.relation == client.Greater && d > 0
	}
	switch c.target {
	case "exists":
		return kv != nil
	case "absent":
		return kv == nil
	case "value":
		return kv != nil && relates(bytes.Compare(kv.Value, c.value))
	}
	if kv == nil {
		kv = &client.KeyValue{}
	}
	has := map[string]uint64{
		"version": uint64(kv.Version), "create": kv.CreateRevision, "mod": kv.ModRevision,
	}[c.target]
	if aligned, _ := base.Timestamp(c.number).PrintedFrom(); uint64(aligned) == has {
		return relates(0) // jq or JavaScript has printed the key's revision with other last digits
	}
	return relates(cmp.Compare(has, c.number))
}

// compare converts the comparison to the client's form, for use in an event guard.
func (c *comparison) compare() client.Compare {
	switch c.target {
	case "exists":
		return client.CompareVersion(c.key, client.NotEqual, 0)
	case "absent":
		return client.CompareVersion(c.key, client.Equal, 0)
	case "value":
		return client.CompareValue(c.key, c.relation, c.value)
	case "version":
		// Clamping to MaxInt64 does not change the result, because no key reaches a version that
		// high.
		return client.CompareVersion(c.key, c.relation, int64(min(c.number, math.MaxInt64)))
	case "create":
		return client.CompareCreated(c.key, c.relation, c.number)
	}
	return client.CompareModified(c.key, c.relation, c.number)
}

// guard parses comparisons joined by "and", up to the end of the line.
func (p *parser) guard() (g client.Guard, err error) {
	for g.Keyspace = p.keyspace; ; {
		c, err := p.comparison()
		if err != nil {
			return g, err
		}
		if g.Compares = append(g.Compares, c.compare()); len(p.words) == 0 {
			return g, nil
		}
		if !strings.EqualFold(p.words[0].text, "and") {
			return g, p.errorf("expected \"and\" between two comparisons, but found %q", p.words[0].text)
		}
		p.words = p.words[1:]
	}
}

// ParseGuard parses the guard of an event, in the syntax that follows "only if" in a script.
func ParseGuard(text, keyspace string) (client.Guard, error) {
	p := parser{keyspace: keyspace}
	if strings.ContainsAny(text, "\r\n") {
		return client.Guard{}, errors.New("an \"only if\" condition must be on a single line")
	}
	if err := p.split(text); err != nil {
		return client.Guard{}, err
	}
	return p.guard()
}
