// Package condtext parses conditions on keys, such as `orders/17 value = open and stop absent`. The
// API and the command line share this syntax, and the command line's scripts use the same words.
package condtext

import (
	"errors"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
)

// Target is the attribute of a key that a comparison examines. The values are those of the API.
type Target uint8

// The targets of comparisons.
const (
	Version Target = iota
	CreateRevision
	ModRevision
	Value
)

// Relation is the operator of a comparison. The values are those of the API.
type Relation uint8

// The relations between a key's attribute and an operand.
const (
	Equal Relation = iota
	Greater
	Less
	NotEqual
)

var (
	targets   = map[string]Target{"version": Version, "create": CreateRevision, "mod": ModRevision, "value": Value}
	relations = map[string]Relation{"=": Equal, "!=": NotEqual, "<": Less, ">": Greater}
)

// Comparison is one condition on a key. `exists` and `absent` compare the key's version with 0.
type Comparison struct {
	Key      []byte
	Target   Target
	Relation Relation
	Value    []byte // the operand if Target is Value
	Number   int64  // the operand otherwise
}

// Parse parses a line of comparisons that are joined by "and".
func (p *Parser) Parse(text string) ([]Comparison, error) {
	if strings.ContainsAny(text, "\r\n") {
		return nil, errors.New("a condition must be on a single line")
	}
	if err := p.Split(text); err != nil {
		return nil, err
	}
	return p.Comparisons()
}

// Comparisons parses comparisons that are joined by "and", up to the end of the line.
func (p *Parser) Comparisons() (list []Comparison, err error) {
	for {
		c, err := p.Comparison()
		if err != nil {
			return nil, err
		}
		if list = append(list, c); len(p.Words) == 0 {
			return list, nil
		}
		if !strings.EqualFold(p.Words[0].Text, "and") {
			return nil, p.Errorf("expected \"and\" between two comparisons, but found %.100q", p.Words[0].Text)
		}
		p.Words = p.Words[1:]
	}
}

// Comparison parses `KEY exists`, `KEY absent`, or `KEY TARGET OPERATOR OPERAND`.
func (p *Parser) Comparison() (c Comparison, err error) {
	if c.Key, err = p.Key(); err != nil {
		return c, err
	}
	what, err := p.Next("exists, absent, value, version, create or mod")
	if err != nil {
		return c, err
	}
	name, known := strings.ToLower(what.Text), false
	switch c.Target, known = targets[name]; {
	case name == "exists":
		return Comparison{Key: c.Key, Target: Version, Relation: NotEqual}, nil
	case name == "absent":
		return Comparison{Key: c.Key, Target: Version, Relation: Equal}, nil
	case !known:
		return c, fmt.Errorf("column %d: expected \"exists\", \"absent\", \"value\", \"version\", \"create\" or "+
			"\"mod\" after the key, but found %.100q",
			what.Column, what.Text)
	}
	how, err := p.Next("=, !=, < or >")
	if err != nil {
		return c, err
	}
	if c.Relation, known = relations[how.Text]; !known {
		return c, fmt.Errorf("column %d: expected =, !=, < or >, but found %.100q", how.Column, how.Text)
	}
	if c.Target == Value {
		if err := p.checkTextOrder(c.Relation); err != nil {
			return c, err
		}
		c.Value, err = p.Value()
		return c, err
	}
	w, err := p.Next("the number")
	if err != nil {
		return c, err
	}
	n, err := strconv.ParseUint(w.Text, 10, 64)
	if err != nil {
		return c, fmt.Errorf("column %d: expected a non-negative integer, but found %.100q", w.Column, w.Text)
	}
	// Clamping does not change the result, because no version or revision is that high.
	c.Number = int64(min(n, math.MaxInt64))
	return c, nil
}

var number = regexp.MustCompile(`^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$`)

// checkTextOrder rejects a bare number as the next word if a value is ordered against it. Its
// author expects a numeric comparison, and would get a wrong result for some values only.
func (p *Parser) checkTextOrder(r Relation) error {
	orders := r == Less || r == Greater
	if !orders || len(p.Words) == 0 {
		return nil
	}
	operand := p.Words[0]
	if operand.Quoted || !number.MatchString(operand.Text) {
		return nil
	}
	return p.Errorf(`values compare as text, in which 9 is greater than 50, so < and > take no bare number; `+
		`store numbers with a fixed width, and quote the operand, as in > "0050"; to compare text, write %.100q`,
		operand.Text)
}
