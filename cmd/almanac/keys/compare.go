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
)

// comparison is what an if compares, and a guard.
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

// comparison takes KEY exists, KEY absent, or KEY, what of it is compared, how, and with what.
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
		return c, fmt.Errorf("column %d: a condition is about exists, absent, value, version, create or mod, not %q",
			what.column, what.text)
	}
	how, err := p.next("=, !=, < or >")
	if err != nil {
		return c, err
	}
	known := false
	if c.relation, known = relations[how.text]; !known {
		return c, fmt.Errorf("column %d: a comparison is =, !=, < or >, not %q", how.column, how.text)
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
		return c, fmt.Errorf("column %d: %q is no number", w.column, w.text)
	}
	return c, nil
}

// in returns the comparison as a condition of a transaction, on a key of a keyspace.
func (c *comparison) in(keyspace string) condition {
	return func(ctx context.Context, tx *client.Tx) (bool, error) {
		kv, err := tx.WithKeyspace(keyspace).Get(ctx, c.key)
		return err == nil && c.holds(kv), err
	}
}

// holds says whether the comparison holds for a key; kv is nil if that does not exist.
func (c *comparison) holds(kv *client.KeyValue) bool {
	relates := func(d int) bool {
		return c.relation == client.Equal && d == 0 || c.relation == client.NotEqual && d != 0 || c.relation == client.Less && d < 0 ||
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
	return relates(cmp.Compare(has, c.number))
}

// compare returns the comparison as a guard has it.
func (c *comparison) compare() client.Compare {
	switch c.target {
	case "exists":
		return client.CompareVersion(c.key, client.NotEqual, 0)
	case "absent":
		return client.CompareVersion(c.key, client.Equal, 0)
	case "value":
		return client.CompareValue(c.key, c.relation, c.value)
	case "version":
		return client.CompareVersion(c.key, c.relation, int64(min(c.number, math.MaxInt64))) // no key reaches either version
	case "create":
		return client.CompareCreated(c.key, c.relation, c.number)
	}
	return client.CompareModified(c.key, c.relation, c.number)
}

// guard takes comparisons with an and between them, up to the end of the line.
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
			return g, p.errorf("between two comparisons stands and, not %q", p.words[0].text)
		}
		p.words = p.words[1:]
	}
}

// ParseGuard reads the guard of an event, as it stands behind "only if" in a script.
func ParseGuard(text, keyspace string) (client.Guard, error) {
	p := parser{keyspace: keyspace}
	if strings.ContainsAny(text, "\r\n") {
		return client.Guard{}, errors.New("a guard stands on one line")
	}
	if err := p.split(text); err != nil {
		return client.Guard{}, err
	}
	return p.guard()
}
