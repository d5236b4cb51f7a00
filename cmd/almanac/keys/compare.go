package keys

import (
	"bytes"
	"cmp"
	"context"
	"os"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/condtext"
)

// conditionOf returns a condition that evaluates a comparison within a transaction, in the given
// keyspace.
func conditionOf(c condtext.Comparison, keyspace string) condition {
	return func(ctx context.Context, tx *client.Tx) (bool, error) {
		kv, err := tx.WithKeyspace(keyspace).Get(ctx, c.Key)
		return err == nil && holds(c, kv), err
	}
}

// holds reports whether the comparison is true for kv, which is nil if the key does not exist.
func holds(c condtext.Comparison, kv *client.KeyValue) bool {
	relates := func(d int) bool {
		return c.Relation == condtext.Equal && d == 0 || c.Relation == condtext.NotEqual && d != 0 ||
			c.Relation == condtext.Less && d < 0 ||
			c.Relation == condtext.Greater && d > 0
	}
	if c.Target == condtext.Value {
		return kv != nil && relates(bytes.Compare(kv.Value, c.Value))
	}
	if kv == nil {
		kv = &client.KeyValue{}
	}
	has := map[condtext.Target]uint64{
		condtext.Version:        uint64(kv.Version),
		condtext.CreateRevision: kv.CreateRevision,
		condtext.ModRevision:    kv.ModRevision,
	}[c.Target]
	if aligned, _ := base.Timestamp(c.Number).PrintedFrom(); uint64(aligned) == has {
		return relates(0) // jq or JavaScript has printed the key's revision with other last digits
	}
	return relates(cmp.Compare(has, uint64(c.Number)))
}

// compareOf converts a comparison to the client's form.
func compareOf(c condtext.Comparison) client.Compare {
	switch relation := client.Relation(c.Relation); c.Target {
	case condtext.Value:
		return client.CompareValue(c.Key, relation, c.Value)
	case condtext.Version:
		return client.CompareVersion(c.Key, relation, c.Number)
	case condtext.CreateRevision:
		return client.CompareCreated(c.Key, relation, uint64(c.Number))
	default:
		return client.CompareModified(c.Key, relation, uint64(c.Number))
	}
}

func guardOf(list []condtext.Comparison, keyspace string) client.Guard {
	g := client.Guard{Keyspace: keyspace}
	for _, c := range list {
		g.Compares = append(g.Compares, compareOf(c))
	}
	return g
}

// guard parses the rest of the line as the guard of an event.
func (p *parser) guard() (client.Guard, error) {
	list, err := p.Comparisons()
	return guardOf(list, p.keyspace), err
}

// ParseGuard parses the guard of an event, in the syntax that follows "only if" in a script.
func ParseGuard(text, keyspace string) (client.Guard, error) {
	list, err := (&condtext.Parser{ReadFile: os.ReadFile}).Parse(text)
	return guardOf(list, keyspace), err
}
