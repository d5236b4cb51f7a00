package grpcapi

import (
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/condtext"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// maxConditionBytes limits the text of a condition. The largest guard fits even if each of its
// bytes is escaped.
const maxConditionBytes = 128 << 10

// comparesOf returns the compares of a condition, which a request has either as a list or as text.
// Authorization and execution must both use it, so that they see the same keys.
func comparesOf(list []*almanacv1.Compare, text string) ([]*almanacv1.Compare, error) {
	switch {
	case text == "":
		return list, nil
	case len(list) > 0:
		return nil, fault.New(fault.Invalid, "a condition must not have both text and compares").
			WithRemedy("set only one of the two fields")
	case len(text) > maxConditionBytes:
		return nil, fault.New(fault.TooLarge, "the text of the condition has %d bytes, but the limit is %d",
			len(text), maxConditionBytes).WithRemedy("use compares instead of text")
	}
	parsed, err := new(condtext.Parser).Parse(text)
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "cannot parse the condition").
			WithRemedy(`write comparisons such as orders/17 value = "open" or carts/17 absent, joined by "and"`)
	}
	compares := make([]*almanacv1.Compare, len(parsed))
	for i, c := range parsed {
		compares[i] = &almanacv1.Compare{
			Key: c.Key, Target: almanacv1.Compare_Target(c.Target), Relation: almanacv1.Compare_Relation(c.Relation),
			Number: c.Number, Value: c.Value,
		}
	}
	return compares, nil
}
