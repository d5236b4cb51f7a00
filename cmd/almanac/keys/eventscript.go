package keys

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"

	"github.com/almanacdb/almanac/internal/core/condtext"
	"github.com/almanacdb/almanac/internal/core/timetext"
)

// publish parses the rest of a publish statement: a topic, a payload and the event's options. The
// statement may end with "only if" and a condition.
func (p *parser) publish() error {
	topic, err := p.Next("the topic")
	if err != nil {
		return err
	}
	payload, err := p.Value()
	if err != nil {
		return err
	}
	o, err := p.options("at", "in", "id", "key", "replace", "unique", "only if")
	if err != nil {
		return err
	}
	e, err := o.event()
	if err == nil && len(p.Words) > 0 {
		e.OnlyIf, err = p.guard()
	}
	if err != nil {
		return err
	}
	e.Payload, e.MessageID, e.OrderingKey = payload, o["id"].Text, []byte(o["key"].Text)
	replace, replaces := o["replace"]
	if replaces && e.MessageID == "" {
		return fmt.Errorf(`column %d: "replace" needs an ID: add "id ID"`, replace.Column)
	}
	e.Replace = replaces
	if unique, ok := o["unique"]; ok {
		e.Unique, err = cli.ParseUnique(strings.ToLower(unique.Text))
		if err == nil {
			err = cli.CheckUnique(&e)
		}
		if err != nil {
			return fmt.Errorf("column %d: %w", unique.Column, err)
		}
	}
	p.addEvent(func(tx *client.Tx) error { return tx.Publish(topic.Text, e) })
	return p.checkEventUnchanged(topic.Text, o)
}

// cancel parses the rest of a cancel statement. That is a topic, the options that identify an
// event, and optionally the words "if unfinished" or "if pending".
func (p *parser) cancel() error {
	topic, err := p.Next("the topic")
	if err != nil {
		return err
	}
	o, err := p.options("id", "key", "if")
	if err != nil {
		return err
	}
	ref, err := p.ref(o)
	if err != nil {
		return err
	}
	cancel := (*client.Tx).Cancel
	if condition, ok := o["if"]; ok {
		switch strings.ToLower(condition.Text) {
		case "pending":
			cancel = (*client.Tx).CancelIfPending
		case "unfinished":
			cancel = (*client.Tx).CancelIfUnfinished
		default:
			return fmt.Errorf(
				`column %d: expected "pending" or "unfinished" after "if" in a "cancel" statement, but found %q`,
				condition.Column, condition.Text)
		}
	}
	p.addEvent(func(tx *client.Tx) error { return cancel(tx, topic.Text, ref) })
	return p.checkEventUnchanged(topic.Text, o)
}

// move parses the rest of a move statement. That is a topic, followed by options that identify an
// event and give its new due time.
func (p *parser) move() error {
	topic, err := p.Next("the topic")
	if err != nil {
		return err
	}
	o, err := p.options("id", "key", "at", "in")
	if err != nil {
		return err
	}
	ref, err := p.ref(o)
	if err != nil {
		return err
	}
	if _, at := o["at"]; !at {
		if _, in := o["in"]; !in {
			return p.Errorf("the new due time is missing: add \"at TIME\" or \"in DURATION\"")
		}
	}
	to, err := o.event()
	if err != nil {
		return err
	}
	p.addEvent(func(tx *client.Tx) error { return tx.Reschedule(topic.Text, ref, to) })
	return p.checkEventUnchanged(topic.Text, o)
}

// checkEventUnchanged rejects a statement if an earlier statement already changes the same event.
func (p *parser) checkEventUnchanged(topic string, o options) error {
	id, named := o["id"]
	if !named {
		return nil
	}
	what := fmt.Sprintf("event %q", id.Text)
	if key := o["key"].Text; key != "" {
		what += fmt.Sprintf(" with key %q", key)
	}
	return p.checkUnchanged(id.Column, what, topic)
}

func (p *parser) addEvent(do func(*client.Tx) error) {
	*p.into = append(*p.into, step{
		line:  p.line,
		event: true,
		do:    func(_ context.Context, tx *client.Tx) ([]client.KeyValue, error) { return nil, do(tx) },
	})
}

// options holds the name-value pairs of one statement in a script. An example of a pair is `id
// r-17`.
type options map[string]condtext.Word

// options parses name-value pairs up to the end of the line. It accepts only the given names. If
// one of those names is "only if", parsing stops after the words "only if".
func (p *parser) options(names ...string) (options, error) {
	o := options{}
	for len(p.Words) > 0 {
		name, _ := p.Next("")
		known := strings.ToLower(name.Text)
		if known == "only" && len(p.Words) > 0 && strings.EqualFold(p.Words[0].Text, "if") &&
			slices.Contains(names, "only if") {
			if p.Words = p.Words[1:]; len(p.Words) == 0 {
				return nil, p.Errorf("the key is missing")
			}
			return o, nil
		}
		if _, twice := o[known]; twice || !slices.Contains(names, known) {
			return nil, fmt.Errorf(
				"column %d: expected one of the options %s, but found %q; each option may appear only once",
				name.Column, strings.Join(names, ", "), name.Text)
		}
		if known == "replace" { // It has no value.
			o[known] = name
			continue
		}
		value, err := p.Next("the value of " + known)
		if err != nil {
			return nil, err
		}
		if value.Text == "" {
			return nil, fmt.Errorf("column %d: the value of %s must not be empty", value.Column, known)
		}
		o[known] = value
	}
	return o, nil
}

// event returns an event with the due time or delay from the options.
func (o options) event() (e client.NewEvent, err error) {
	at, timed := o["at"]
	in, delayed := o["in"]
	switch {
	case timed && delayed:
		return e, fmt.Errorf("column %d: \"at\" and \"in\" cannot be combined", max(at.Column, in.Column))
	case timed:
		if e.Due, err = cli.ParseDue(at.Text, time.Now(), cli.LocalZone()); err != nil {
			err = fmt.Errorf("column %d: %w", at.Column, err)
		}
	case delayed:
		if e.Delay, err = timetext.ParseSpan(in.Text); err == nil && e.Delay < 0 {
			err = errors.New("the delay must not be negative")
		}
		if err != nil {
			err = fmt.Errorf("column %d: %w", in.Column, err)
		}
	}
	return e, err
}

// ref returns a reference to the event that the options identify.
func (p *parser) ref(o options) (client.EventRef, error) {
	if _, ok := o["id"]; !ok {
		return client.EventRef{}, p.Errorf("the event's id is missing: add \"id ID\"")
	}
	return client.EventRef{MessageID: o["id"].Text, OrderingKey: []byte(o["key"].Text)}, nil
}

// annotateRejection checks whether err reports a rejected event operation. If so, it adds the line
// number of the script statement that was rejected.
func (s *script) annotateRejection(held bool, err error) error {
	var e *client.Error
	if !errors.As(err, &e) || e.Refused == nil {
		return err
	}
	n := 0
	for _, step := range s.steps(held) {
		if !step.event {
			continue
		}
		if n == e.Refused.Call {
			return fmt.Errorf("line %d: %w", step.line, err)
		}
		n++
	}
	return err
}
