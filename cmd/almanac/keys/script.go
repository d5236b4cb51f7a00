package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/condtext"
	"github.com/almanacdb/almanac/internal/disk/textfile"
)

// script is a parsed transaction script. If all conditions hold, the "then" branch runs. Otherwise
// the "else" branch (the field els) runs.
type script struct {
	conditions []condition
	then, els  []step
	hasElse    bool // The branch may be empty.
}

type condition func(context.Context, *client.Tx) (holds bool, err error)

// step is a statement that reads or writes. For a `get` statement, the step's function returns the
// keys that were read. For other statements, it returns nil.
type step struct {
	line  int
	event bool // the statement publishes, cancels or reschedules an event
	do    func(context.Context, *client.Tx) ([]client.KeyValue, error)
}

// parse parses a script. The given keyspace applies until an `in` statement selects another
// keyspace.
func parse(content []byte, keyspace string) (*script, error) {
	text, err := textfile.Decode(content)
	if err != nil {
		return nil, fmt.Errorf(
			`the script is not UTF-8 text: %w; write binary data as escapes in double quotes, such as "\xff"`, err)
	}
	s, p := &script{}, parser{Parser: condtext.Parser{ReadFile: os.ReadFile}, keyspace: keyspace}
	p.into = &s.then
	for i, line := range strings.Split(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(text)), "\n") {
		p.line = i + 1
		err := p.Split(line)
		if err == nil && len(p.Words) > 0 {
			err = p.statement(s)
		}
		if err == nil && len(p.Words) > 0 {
			err = p.Errorf("unexpected %q after the end of the statement", p.Words[0].Text)
		}
		if err != nil {
			return nil, fmt.Errorf("line %d, %w", p.line, err)
		}
	}
	if len(s.then)+len(s.els) == 0 {
		return nil, errors.New("the script has no statements to execute")
	}
	return s, nil
}

// parser reads the statements of a script.
type parser struct {
	condtext.Parser
	keyspace string
	into     *[]step
	line     int
	changed  map[string]int // maps each key or event that the current branch changes to the script line that does so
}

// checkUnchanged returns an error if one branch changes the same key or event twice, because that
// usually indicates a typo. The argument `what` describes the key or event. The argument `of` is
// the name of its keyspace or topic.
func (p *parser) checkUnchanged(column int, what, of string) error {
	if of != "" {
		what += " of " + of
	}
	if line, twice := p.changed[what]; twice {
		return fmt.Errorf("column %d: line %d already changes %s, and a transaction may change it only once",
			column, line, what)
	}
	if p.changed == nil {
		p.changed = make(map[string]int)
	}
	p.changed[what] = p.line
	return nil
}

// checkKeyUnchanged returns an error if the current branch already changes the key. It treats
// "default" and "" as the same keyspace.
func (p *parser) checkKeyUnchanged(column int, key string) error {
	keyspace := p.keyspace
	if keyspace == "default" {
		keyspace = ""
	}
	return p.checkUnchanged(column, fmt.Sprintf("key %q", key), keyspace)
}

// add appends a step to the current branch (then or else).
func (p *parser) add(do func(context.Context, *client.Tx) ([]client.KeyValue, error)) {
	*p.into = append(*p.into, step{line: p.line, do: do})
}

// span parses `KEY`, `KEY to END` or `KEY prefix`. The boolean result reports whether the span is
// unbounded at its upper end.
func (p *parser) span() (_ client.Span, unbounded bool, _ error) {
	if len(p.Words) > 1 && p.Words[0].Text == "" && strings.EqualFold(p.Words[1].Text, "prefix") {
		p.Words = p.Words[2:]
		return client.Prefix(nil), true, nil
	}
	key, err := p.Key()
	if err != nil || len(p.Words) == 0 {
		return client.Key(key), false, err
	}
	w, _ := p.Next("")
	switch strings.ToLower(w.Text) {
	case "prefix":
		return client.Prefix(key), false, nil
	case "to":
		end, err := p.Next("the end key")
		if err == nil && end.Text != "" && end.Text <= string(key) {
			return client.Span{}, false, fmt.Errorf("column %d: the end key must be greater than the start key",
				end.Column)
		}
		if end.Text == "" {
			return client.From(key), true, err
		}
		return client.Between(key, []byte(end.Text)), false, err
	}
	return client.Span{}, false, fmt.Errorf("column %d: expected \"prefix\" or \"to END\" after the key, but found %q",
		w.Column, w.Text)
}

// statement parses the current line as one statement and adds it to s.
func (p *parser) statement(s *script) error {
	name, _ := p.Next("")
	keyspace, column := p.keyspace, p.End
	if len(p.Words) > 0 {
		column = p.Words[0].Column
	}
	switch strings.ToLower(name.Text) {
	case "in":
		w, err := p.Next("the keyspace")
		p.keyspace = w.Text
		return err
	case "if":
		if p.into != &s.then || len(s.then) > 0 {
			return fmt.Errorf("column %d: \"if\" must come before all statements that read or write", name.Column)
		}
		c, err := p.Comparison()
		s.conditions = append(s.conditions, conditionOf(c, keyspace))
		return err
	case "else":
		if s.hasElse || len(s.conditions) == 0 {
			return fmt.Errorf("column %d: \"else\" requires a preceding \"if\", and may appear only once", name.Column)
		}
		p.into, p.changed = &s.els, nil
		s.hasElse = true
	case "put":
		key, err := p.Key()
		if err != nil {
			return err
		}
		value, err := p.Value()
		if err != nil {
			return err
		}
		p.add(func(_ context.Context, tx *client.Tx) ([]client.KeyValue, error) {
			return nil, tx.WithKeyspace(keyspace).Put(key, value)
		})
		return p.checkKeyUnchanged(column, string(key))
	case "del":
		if len(p.Words) == 1 && p.Words[0].Text != "" {
			if err := p.checkKeyUnchanged(column, p.Words[0].Text); err != nil {
				return err
			}
		}
		span, unbounded, err := p.span()
		if err != nil {
			return err
		}
		if unbounded {
			return fmt.Errorf("column %d: the prefix or the end of a delete must not be empty, as an unset variable "+
				`would leave it; to delete all keys from KEY on, run: almanac kv del KEY "" --keyspace %s`,
				column, cmp.Or(keyspace, "default"))
		}
		p.add(func(ctx context.Context, tx *client.Tx) ([]client.KeyValue, error) {
			return nil, tx.WithKeyspace(keyspace).Delete(ctx, span)
		})
	case "get":
		span, _, err := p.span()
		p.add(func(ctx context.Context, tx *client.Tx) (found []client.KeyValue, err error) {
			found = []client.KeyValue{}
			for kv, err := range tx.WithKeyspace(keyspace).Scan(ctx, span, client.ScanOptions{}) {
				if err != nil {
					return nil, err
				}
				found = append(found, kv)
			}
			return found, nil
		})
		return err
	case "publish":
		return p.publish()
	case "cancel":
		return p.cancel()
	case "move":
		return p.move()
	default:
		return fmt.Errorf(
			"column %d: unknown statement %q; the statements are: in, if, else, put, del, get, publish, cancel, move",
			name.Column, name.Text)
	}
	return nil
}

// run executes the script in a transaction. It returns the results of each `get`, and whether all
// conditions held.
func (s *script) run(ctx context.Context, tx *client.Tx) (found [][]client.KeyValue, held bool, err error) {
	for _, c := range s.conditions {
		if held, err = c(ctx, tx); err != nil || !held {
			break
		}
	}
	held = held || len(s.conditions) == 0
	steps := s.steps(held)
	for i := 0; i < len(steps) && err == nil; i++ {
		var kvs []client.KeyValue
		if kvs, err = steps[i].do(ctx, tx); kvs != nil {
			found = append(found, kvs)
		}
	}
	return found, held, err
}

// steps returns the "then" branch if the conditions held, and the "else" branch otherwise.
func (s *script) steps(held bool) []step {
	if held {
		return s.then
	}
	return s.els
}
