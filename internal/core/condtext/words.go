package condtext

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Parser reads the words of one line. Its errors name the column of the mistake.
type Parser struct {
	Words []Word // the words that are not parsed yet
	End   int    // the column just past the end of the line
	// ReadFile reads the file that a value of the form @FILE names. If it is nil, such a value is
	// an error.
	ReadFile func(name string) ([]byte, error)
}

// Word is a bare or quoted word, without its quotes.
type Word struct {
	Text   string
	Column int
	Quoted bool
}

// Errorf returns an error at the column of the next word.
func (p *Parser) Errorf(format string, args ...any) error {
	column := p.End
	if len(p.Words) > 0 {
		column = p.Words[0].Column
	}
	return fmt.Errorf("column %d: %s", column, fmt.Sprintf(format, args...))
}

// curlyQuotes are the quotes that word processors substitute for straight ones.
const curlyQuotes = "‘’‚‛“”„‟«»‹›"

// Split tokenizes a line into bare and quoted words. A word that begins with # starts a comment.
func (p *Parser) Split(line string) error {
	p.Words, p.End = p.Words[:0], utf8.RuneCountInString(line)+1
	for rest, counted, column := line, 0, 1; ; {
		rest = strings.TrimLeft(rest, " \t")
		start := len(line) - len(rest)
		column, counted = column+utf8.RuneCountInString(line[counted:start]), start
		if rest == "" {
			return nil
		}
		if rest[0] == '#' {
			// Reject an ambiguous line such as `put door Gate #5`. The user probably meant "#5" as
			// part of the value, not as a comment.
			if n := len(p.Words); n > 1 && !p.Words[n-1].Quoted && len(rest) > 1 && '0' <= rest[1] && rest[1] <= '9' {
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
		w.Column = column
		p.Words, rest = append(p.Words, w), rest[n:]
	}
}

// firstWord returns the first word of text, and the number of bytes that it occupies. Double quotes
// support Go's escape sequences. Single quotes and backquotes have no escapes.
func firstWord(text string) (w Word, n int, err error) {
	switch first, _ := utf8.DecodeRuneInString(text); {
	case first == '"' || first == '`':
		quoted, err := strconv.QuotedPrefix(text)
		if err != nil {
			return w, 0, errors.New("a quoted word has no closing quote, or contains an invalid \\ escape")
		}
		w.Text, _ = strconv.Unquote(quoted)
		n, w.Quoted = len(quoted), true
	case first == '\'':
		if w.Text, _, w.Quoted = strings.Cut(text[1:], "'"); !w.Quoted {
			return w, 0, errors.New(
				"a quoted word has no closing quote; put a word that begins with ' in double quotes")
		}
		n = len(w.Text) + 2
	case strings.ContainsRune(curlyQuotes, first):
		return w, 0, fmt.Errorf(
			`%c is a curly quote; use straight quotes (" or '), also around a word that begins with it`, first)
	default:
		if n = strings.IndexAny(text, " \t"); n < 0 {
			n = len(text)
		}
		w.Text = text[:n]
	}
	return w, n, nil
}

// Next consumes the next word. If there is none, it returns the error "<what> is missing".
func (p *Parser) Next(what string) (Word, error) {
	if len(p.Words) == 0 {
		return Word{}, p.Errorf("%s is missing", what)
	}
	w := p.Words[0]
	p.Words = p.Words[1:]
	return w, nil
}

// Key parses a key, which must not be empty.
func (p *Parser) Key() ([]byte, error) {
	if len(p.Words) > 0 && p.Words[0].Text == "" {
		return nil, p.Errorf("the key must not be empty")
	}
	w, err := p.Next("the key")
	return []byte(w.Text), err
}

// Value parses a value: a word, or @FILE for the contents of a file.
func (p *Parser) Value() ([]byte, error) {
	if len(p.Words) > 0 && !p.Words[0].Quoted && strings.HasPrefix(p.Words[0].Text, "@") {
		if p.ReadFile == nil {
			return nil, p.Errorf("a value that begins with @ must be in quotes")
		}
		b, err := p.ReadFile(p.Words[0].Text[1:])
		if err != nil {
			return nil, p.Errorf("%v; a value that begins with @ is read as a file name; if the @ is part of the "+
				"value, put the value in quotes",
				err)
		}
		p.Words = p.Words[1:]
		return b, nil
	}
	w, err := p.Next("the value")
	return []byte(w.Text), err
}
