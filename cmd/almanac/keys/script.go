package keys

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// script is a parsed transaction script. If all conditions hold, the "then" branch runs. Otherwise
// the "else" branch (the field els) runs.
type script struct {
	conditions []condition
	then, els  []step
}

type condition func(context.Context, *client.Tx) (holds bool, err error)

// step is a statement that reads or writes. For a `get` statement, the step's function returns the
// keys that were read. For other statements, it returns nil.
type step struct {
	line  int
	event bool  // the statement publishes, cancels or reschedules an event
	wipes *wipe // set if the statement deletes keys up to the end of a keyspace
	do    func(context.Context, *client.Tx) ([]client.KeyValue, error)
}

// wipe describes a delete without an upper bound. The command warns about such a delete, because an
// unset shell variable can produce one by mistake.
type wipe struct {
	keyspace string
	from     string // the first key; empty if every key is deleted
}

// parse parses a script. The given keyspace applies until an `in` statement selects another
// keyspace.
func parse(content []byte, keyspace string) (*script, error) {
	text, err := cli.DecodeText(content)
	if err != nil {
		return nil, errors.New(
			"the script is not UTF-8 text; write binary data as escapes in double quotes, such as \"\\xff\"")
	}
	s, p := &script{}, parser{keyspace: keyspace}
	p.into = &s.then
	for i, line := range strings.Split(strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(text), "\n") {
		p.line = i + 1
		err := p.split(line)
		if err == nil && len(p.words) > 0 {
			err = p.statement(s)
		}
		if err == nil && len(p.words) > 0 {
			err = p.errorf("unexpected %q after the end of the statement", p.words[0].text)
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
	keyspace string
	into     *[]step
	line     int
	words    []word         // the words of the current line that are not parsed yet
	end      int            // the column just past the end of the line
	changed  map[string]int // maps each key or event that the current branch changes to the script line that does so
}

type word struct {
	text   string
	column int
	quoted bool
}

func (p *parser) errorf(format string, args ...any) error {
	column := p.end
	if len(p.words) > 0 {
		column = p.words[0].column
	}
	return fmt.Errorf("column %d: %s", column, fmt.Sprintf(format, args...))
}

// curlyQuotes are the quotes that word processors substitute for straight ones.
const curlyQuotes = "‘’‚‛“”„‟«»‹›"

// split tokenizes a line into bare and quoted words. A word that begins with # starts a comment.
func (p *parser) split(line string) error {
	p.words, p.end = p.words[:0], utf8.RuneCountInString(line)+1
	for rest := line; ; {
		rest = strings.TrimLeft(rest, " \t")
		column := p.end - utf8.RuneCountInString(rest)
		if rest == "" {
			return nil
		}
		if rest[0] == '#' {
			// Reject an ambiguous line such as `put door Gate #5`. The user probably meant "#5" as
			// part of the value, not as a comment.
			if n := len(p.words); n > 1 && !p.words[n-1].quoted && len(rest) > 1 && '0' <= rest[1] && rest[1] <= '9' {
				return fmt.Errorf("column %d: # followed by a digit could be a value or a comment; for a value, put "+
					"it in quotes; for a comment, add a space after #", column)
			}
			return nil
		}
		w, n, err := firstWord(rest)
		if err != nil {
			return fmt.Errorf("column %d: %w", column, err)
		}
		if n < len(rest) && rest[n] != ' ' && rest[n] != '\t' {
			return fmt.Errorf("column %d: expected a space after the closing quote",
				column+utf8.RuneCountInString(rest[:n]))
		}
		w.column = column
		p.words, rest = append(p.words, w), rest[n:]
	}
}

// firstWord returns the first word of text, and the number of bytes that it occupies. Double quotes
// support Go's escape sequences. Single quotes and backquotes have no escapes.
func firstWord(text string) (w word, n int, err error) {
	switch first, _ := utf8.DecodeRuneInString(text); {
	case first == '"' || first == '`':
		quoted, err := strconv.QuotedPrefix(text)
		if err != nil {
			return w, 0, errors.New("a quoted word has no closing quote, or contains an invalid \\ escape")
		}
		w.text, _ = strconv.Unquote(quoted)
		n, w.quoted = len(quoted), true
	case first == '\'':
		if w.text, _, w.quoted = strings.Cut(text[1:], "'"); !w.quoted {
			return w, 0, errors.New(
				"a quoted word has no closing quote; put a word that begins with ' in double quotes")
		}
		n = len(w.text) + 2
	case strings.ContainsRune(curlyQuotes, first):
		return w, 0, fmt.Errorf(
			`%c is a curly quote; use straight quotes (" or '), also around a word that begins with it`, first)
	default:
		n = strings.IndexAny(text+" ", " \t")
		w.text = text[:n]
	}
	return w, n, nil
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

// next consumes the next word. If there is none, it returns the error "<what> is missing".
func (p *parser) next(what string) (word, error) {
	if len(p.words) == 0 {
		return word{}, p.errorf("%s is missing", what)
	}
	w := p.words[0]
	p.words = p.words[1:]
	return w, nil
}

// add appends a step to the current branch (then or else).
func (p *parser) add(do func(context.Context, *client.Tx) ([]client.KeyValue, error)) {
	*p.into = append(*p.into, step{line: p.line, do: do})
}

// key parses a key, which must not be empty.
func (p *parser) key() ([]byte, error) {
	if len(p.words) > 0 && p.words[0].text == "" {
		return nil, p.errorf("the key must not be empty")
	}
	w, err := p.next("the key")
	return []byte(w.text), err
}

// value parses a value: a word, or @FILE for the contents of a file.
func (p *parser) value() ([]byte, error) {
	if len(p.words) > 0 && !p.words[0].quoted && strings.HasPrefix(p.words[0].text, "@") {
		b, err := os.ReadFile(p.words[0].text[1:])
		if err != nil {
			return nil, p.errorf("%v; a value that begins with @ is read as a file name; if the @ is part of the "+
				"value, put the value in quotes",
				err)
		}
		p.words = p.words[1:]
		return b, nil
	}
	w, err := p.next("the value")
	return []byte(w.text), err
}

// span parses `KEY`, `KEY to END` or `KEY prefix`. The boolean result reports whether the span is
// unbounded at its upper end.
func (p *parser) span() (_ client.Span, unbounded bool, _ error) {
	if len(p.words) > 1 && p.words[0].text == "" && strings.EqualFold(p.words[1].text, "prefix") {
		p.words = p.words[2:]
		return client.Prefix(nil), true, nil
	}
	key, err := p.key()
	if err != nil || len(p.words) == 0 {
		return client.Key(key), false, err
	}
	w, _ := p.next("")
	switch strings.ToLower(w.text) {
	case "prefix":
		return client.Prefix(key), false, nil
	case "to":
		end, err := p.next("the end key")
		if err == nil && end.text != "" && end.text <= string(key) {
			return client.Span{}, false, fmt.Errorf("column %d: the end key must be greater than the start key",
				end.column)
		}
		if end.text == "" {
			return client.From(key), true, err
		}
		return client.Between(key, []byte(end.text)), false, err
	}
	return client.Span{}, false, fmt.Errorf("column %d: expected \"prefix\" or \"to END\" after the key, but found %q",
		w.column, w.text)
}

// statement parses the current line as one statement and adds it to s.
func (p *parser) statement(s *script) error {
	name, _ := p.next("")
	keyspace, column := p.keyspace, p.end
	if len(p.words) > 0 {
		column = p.words[0].column
	}
	switch strings.ToLower(name.text) {
	case "in":
		w, err := p.next("the keyspace")
		p.keyspace = w.text
		return err
	case "if":
		if p.into != &s.then || len(s.then) > 0 {
			return fmt.Errorf("column %d: \"if\" must come before all statements that read or write", name.column)
		}
		c, err := p.comparison()
		s.conditions = append(s.conditions, c.in(keyspace))
		return err
	case "else":
		if p.into == &s.els || len(s.conditions) == 0 {
			return fmt.Errorf("column %d: \"else\" requires a preceding \"if\", and may appear only once", name.column)
		}
		p.into, p.changed = &s.els, nil
	case "put":
		key, err := p.key()
		if err != nil {
			return err
		}
		value, err := p.value()
		if err != nil {
			return err
		}
		p.add(func(_ context.Context, tx *client.Tx) ([]client.KeyValue, error) {
			return nil, tx.WithKeyspace(keyspace).Put(key, value)
		})
		return p.checkKeyUnchanged(column, string(key))
	case "del":
		if len(p.words) == 1 && p.words[0].text != "" {
			if err := p.checkKeyUnchanged(column, p.words[0].text); err != nil {
				return err
			}
		}
		words := p.words
		span, unbounded, err := p.span()
		if err != nil {
			return err
		}
		del := step{line: p.line, do: func(ctx context.Context, tx *client.Tx) ([]client.KeyValue, error) {
			return nil, tx.WithKeyspace(keyspace).Delete(ctx, span)
		}}
		if unbounded {
			del.wipes = &wipe{keyspace: cmp.Or(keyspace, "default"), from: words[0].text}
		}
		*p.into = append(*p.into, del)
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
			name.column, name.text)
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
