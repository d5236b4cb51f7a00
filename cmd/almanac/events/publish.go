package events

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/cmd/almanac/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These limit the size of each publish request that the command sends. The server's limits are much
// higher.
const (
	maxPublishEvents = 1000
	maxPublishBytes  = 4 << 20
)

// publishFlags are the flags of `almanac event publish`.
type publishFlags struct {
	whenFlags
	id, key, file   string
	onlyIf, unique  string
	headers         []string
	count, fromLine int
	expect          int64
	replace, atomic bool
}

func newEventPublishCommand(a *cli.App) *cobra.Command {
	var f publishFlags
	cmd := &cobra.Command{
		Use:   "publish TOPIC [PAYLOAD|-]",
		Short: "Publish events that are due now or at a later time",
		Long: `Publish events that are due now or at a later time. An event is delivered at its due time. By
default it is due immediately. To schedule it for later, pass --at or --in. To read the payload
from stdin, pass - as PAYLOAD.

Several events: --count N publishes N events. The suffixes -1 to -N are appended to the payload,
and also to the message ID if you pass --id.

Times: --at accepts the formats listed in "almanac help times". A time without a date means
today. Times in the past are rejected, except in two formats that programs use. These past times
make the event due immediately:
  - an RFC 3339 time that is at most one day old
  - a Unix time in milliseconds; a value so small that it looks like seconds is rejected

Unique jobs: with --unique unfinished, the event is a duplicate only while the newest event with
its ID and key is unfinished, however old that event is. It cancels a dead task with that ID.

Conditional delivery: --only-if attaches a condition on keys to the event. The condition is
checked at the due time, and the event is delivered only if the condition holds. Until the due
time, you can still cancel or reschedule the event. The keys are read from the keyspace given by
--keyspace. For the syntax, see "almanac txn --help".

In a condition, values compare as bytes, so a number after "value <" or "value >" must be in
quotes. Every comparison with the value of a missing key is false, even with !=. To test that a
key does not exist, write "KEY absent".

Conditional publishing: --expect takes a sequence number. Each published event gets a position
in its partition, such as 1797518888444-5. The number after the dash is the event's sequence
number.

Files: --file reads one event per line, as a JSON object with these fields:
  payload         the payload as text
  payload_base64  the payload in base64, for binary data
  headers         an object of header names and values
  id, key         same as --id and --key
  at, in          same as --at and --in
  replace         same as --replace
  unique          same as --unique
  expect_last     same as --expect
  only_if         same as --only-if

If the cluster rejects an event from the file, the command publishes the other events and exits
with code 1. If a line cannot be parsed, the command publishes the earlier lines and stops. Fix
that line, and resume with --from-line.

Copies: --file also reads the output of "almanac event list -o json", and recognizes its lines by
their field "position". A copy keeps the ID, key, headers, payload, condition and due time, or is
due now if that time has passed. It gets new idempotency keys, and no steps or signals. A line is
rejected if its event is cancelled or skipped, or its condition is hidden or was already checked.
Unless it comes from stdin or a pipe, the whole listing is checked for that before anything is
published. As with any event, a copy whose ID is taken in the topic is a duplicate.

If the topic has a rate limit, the command slows down to stay within the limit.`,
		Example: `almanac event publish reminders 'call back' --in 5s
almanac event publish reminders 'call back' --at 'tomorrow 9:00'
almanac event publish reminders 'order 17 is not paid' --in 30m --only-if 'orders/17 value = open'
almanac event publish reminders '{"args": [17]}' --header task=remind
almanac event publish reminders --file events.jsonl`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			template, zone, err := f.template(cmd, a.Keyspace)
			if err != nil {
				return err
			}
			if len(args) == 2 {
				if template.Payload, err = a.Content(args[1], "", "payload"); err != nil {
					return err
				}
			}
			var file *eventFile
			if f.file != "" {
				var opened io.Closer
				if file, opened, err = openEvents(f.file, a.In); err != nil {
					return err
				}
				defer opened.Close()
				err = file.checkListing(f.fromLine, func(line []byte) error {
					_, err := parseEvent(line, &template, zone, a.Keyspace)
					return err
				})
				if err != nil {
					return err
				}
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				p := &publisher{
					App:           a,
					c:             c,
					topic:         args[0],
					keyspace:      a.Keyspace,
					zone:          zone,
					atomic:        f.atomic,
					printRejected: f.file != "" || a.JSON(),
				}
				if f.file != "" {
					return p.lines(cmd.Context(), file, f.fromLine, &template)
				}
				return p.copies(cmd.Context(), &template, f.count, cmd.Flags().Changed("count"))
			})
		},
	}
	flags := cmd.Flags()
	f.add(flags)
	flags.StringVar(&f.file, "file", "",
		"file of events to publish, with one JSON object per line. Pass - to read from stdin")
	flags.IntVar(&f.fromLine, "from-line", 1, "with --file: number of the first line to publish")
	flags.StringVar(&f.id, "id", "",
		"message ID, used for deduplication. The topic ignores an event whose ID it has seen within its "+
			"deduplication window")
	flags.StringVar(&f.key, "key", "", "ordering key; events with the same key go to the same partition")
	flags.StringArrayVar(&f.headers, "header", nil, "header of each event, written as NAME=VALUE; can be repeated")
	flags.IntVar(&f.count, "count", 1, "number of events to publish")
	flags.BoolVar(&f.replace, "replace", false,
		"replace the unfinished event with the same message ID; if that is running, wait for its attempt")
	flags.StringVar(&f.unique, "unique", "",
		"pass \"unfinished\" to keep the message ID taken until its event is finished, instead of for the "+
			"deduplication window")
	cobra.CheckErr(cmd.RegisterFlagCompletionFunc("unique",
		cobra.FixedCompletions([]string{cli.UniqueUnfinished}, cobra.ShellCompDirectiveNoFileComp)))
	flags.Int64Var(&f.expect, "expect", 0,
		"publish only if the latest event with the same ordering key has this sequence number. Pass -1 to require "+
			"that no event has that key")
	flags.StringVar(&f.onlyIf, "only-if", "",
		"deliver the event only if this condition on keys holds at the due time. Example: 'orders/17 value = open "+
			"and carts/17 absent'")
	cli.KeyspaceVar(flags, &a.Keyspace)
	flags.BoolVar(&f.atomic, "atomic", false,
		"publish either all of the events or none. All events must have the same ordering key")
	return cmd
}

// template builds an event from the command-line flags. It also returns the time zone that the --tz
// flag selects.
func (f *publishFlags) template(cmd *cobra.Command, keyspace string) (client.NewEvent, *time.Location, error) {
	e, zone, err := f.event(cmd)
	if err != nil {
		return e, nil, err
	}
	e.MessageID, e.Replace, e.ExpectLast = f.id, f.replace, cli.Given(cmd, "expect", &f.expect)
	if f.key != "" {
		e.OrderingKey = []byte(f.key)
	}
	e.Headers, err = parseHeaders(f.headers)
	if err != nil {
		return e, nil, err
	}
	if cmd.Flags().Changed("only-if") {
		if e.OnlyIf, err = keys.ParseGuard(f.onlyIf, keyspace); err != nil {
			return e, nil, cli.Usage(fmt.Errorf("--only-if: %w", err),
				"use a condition such as 'orders/17 value = open and carts/17 absent'")
		}
	}
	if cmd.Flags().Changed("unique") {
		e.Unique, err = cli.ParseUnique(f.unique)
		if err != nil {
			return e, nil, err
		}
	}
	many := cmd.Flags().Changed("count")
	switch {
	case f.file != "" && (!e.Due.IsZero() || cmd.Flags().Changed("in") || many || f.id != "" ||
		f.key != "" || len(f.headers) > 0 || cmd.Flags().NArg() == 2):
		err = cli.Usagef(
			"--file cannot be combined with PAYLOAD, --at, --in, --id, --key, --header or --count; set each " +
				"event's fields in the file instead")
	case f.fromLine < 1 || f.file == "" && cmd.Flags().Changed("from-line"):
		err = cli.Usagef("--from-line requires --file and must be at least 1")
	case many && f.count < 1:
		err = cli.Usagef("--count must be at least 1")
	case f.file == "": // The events of a file get their IDs from its lines.
		err = cli.CheckUnique(&e)
	}
	return e, zone, err
}

// eventWeight estimates the size of an event.
func eventWeight(e *client.NewEvent) int {
	contents := len(e.Payload) + len(e.MessageID) + len(e.OrderingKey)
	for _, h := range e.Headers {
		contents += len(h.Name) + len(h.Value)
	}
	return timeline.Weight(contents, len(e.Headers))
}

// publisher sends events in batches, and prints the outcome of each event.
type publisher struct {
	*cli.App
	c             *client.Client
	topic         string
	zone          *time.Location
	atomic        bool
	printRejected bool // print a result line for rejected events too

	keyspace string // the keyspace that delivery conditions in the input file refer to

	batch          []client.NewEvent
	lineNumbers    []int // lineNumbers[i] is the input line of batch[i]
	bytes          int
	published      int       // number of events that the topic has accepted so far
	firstRejection error     // error of the first rejected event
	rateNotice     sync.Once // prints the notice about the topic's rate limit
	copying        bool      // the file is a listing
}

// add appends an event to the batch. If the batch is full, it sends the batch first. `line` is the
// event's line number in the input file, or 0 if there is no file.
func (p *publisher) add(ctx context.Context, e client.NewEvent, line int) error {
	size := eventWeight(&e)
	if !p.atomic && (len(p.batch) == maxPublishEvents || len(p.batch) > 0 && p.bytes+size > maxPublishBytes) {
		if err := p.send(ctx); err != nil {
			return err
		}
	}
	p.batch, p.lineNumbers, p.bytes = append(p.batch, e), append(p.lineNumbers, line), p.bytes+size
	return nil
}

// end sends the last batch. It returns the error of the first rejected event, if there was one.
func (p *publisher) end(ctx context.Context) error {
	if err := p.send(ctx); err != nil {
		return err
	}
	return p.firstRejection
}

// send publishes the batch and prints the results. Rejections of individual events are recorded in
// p.firstRejection instead of being returned.
func (p *publisher) send(ctx context.Context) error {
	if len(p.batch) == 0 {
		return nil
	}
	results := p.publish(ctx)
	out := bufio.NewWriter(p.Out)
	var failed error
	// `next` is the line of the first event that failed; the user can resume from there. `twice` is
	// set if resuming could publish a duplicate. That can happen if an event from that line onward
	// has no message ID and might already have been published.
	next, twice := 0, false
	for i := range results {
		r := &results[i]
		if r.Err == nil {
			p.published++
		}
		if p.batch[i].MessageID == "" {
			twice = twice || failed != nil && r.Err == nil || client.ReasonOf(r.Err) == client.ReasonUnknownOutcome
		}
		switch {
		case r.Err != nil && r.Outcome == 0:
			if failed == nil {
				failed, next = r.Err, p.lineNumbers[i]
			}
			continue
		case r.Err != nil:
			p.firstRejection = cmp.Or(p.firstRejection, error(r.Err))
			if !p.printRejected {
				continue
			}
		}
		if err := p.print(out, &p.batch[i], r); err != nil {
			return err
		}
	}
	p.batch, p.lineNumbers, p.bytes = p.batch[:0], p.lineNumbers[:0], 0
	if err := out.Flush(); failed == nil {
		return err
	}
	return p.partialError(failed, next, twice)
}

// publish sends the batch. It retries events that a rate limit rejected, until no such
// event remains.
func (p *publisher) publish(ctx context.Context) []client.Published {
	publish := p.c.Events.Publish
	if p.atomic {
		publish = p.c.Events.PublishAtomic
	}
	results, _ := publish(ctx, p.topic, p.batch...) // each result has its own error
	for {
		var late []int
		var events []client.NewEvent
		wait := time.Duration(0)
		for i := range results {
			if err := results[i].Err; client.ReasonOf(err) == client.ReasonRateLimited {
				late, events, wait = append(late, i), append(events, p.batch[i]), max(wait, err.RetryAfter)
			}
		}
		if len(late) == 0 {
			return results
		}
		if len(late) > 1 {
			// Wait at least a second, so that the rate limiter has enough tokens to accept a full
			// second's worth of events in one request.
			wait = max(wait, time.Second)
		}
		p.rateNotice.Do(func() {
			fmt.Fprintln(p.Err, "a rate limit was reached; publishing continues at the permitted rate")
		})
		select {
		case <-ctx.Done():
		case <-time.After(wait):
		}
		again, _ := publish(ctx, p.topic, events...)
		for j, i := range late {
			results[i] = again[j]
		}
	}
}

func (p *publisher) print(out io.Writer, e *client.NewEvent, result *client.Published) error {
	r := (&cli.Record{}).Str("topic", p.topic).Num("partition", int64(result.Partition))
	if result.Err != nil {
		r.Str("id", e.MessageID).Str("outcome", result.Outcome.String())
		if result.Outcome == client.PublishConflict {
			r.Num("last_sequence", result.LastSequence)
		}
		text := fmt.Sprintf("%s/%d %s: %s", p.topic, result.Partition, result.Outcome, result.Err.Message)
		return p.Emit(out, r.Str("error", result.Err.Message), text)
	}
	r.Str("position", result.Position.String()).Str("handle", result.Handle.String()).Str("id", e.MessageID)
	r.Num("due_ms", result.Position.DueMS).Str("outcome", result.Outcome.String())
	text := fmt.Sprintf("%s/%d %s due %s",
		p.topic, result.Partition, result.Position, cli.ClockText(result.Position.DueMS, p.zone))
	if result.Outcome != client.PublishDone {
		text += " " + result.Outcome.String()
	}
	return p.Emit(out, r, text)
}

// copies publishes `count` copies of the event `template`. If `numbered` is true, it appends -1, -2
// and so on to their payloads and message IDs.
func (p *publisher) copies(ctx context.Context, template *client.NewEvent, count int, numbered bool) error {
	for i := range count {
		e := *template
		if numbered {
			suffix := "-" + strconv.Itoa(i+1)
			e.Payload = append(template.Payload[:len(template.Payload):len(template.Payload)], suffix...)
			if e.MessageID != "" {
				e.MessageID += suffix
			}
		}
		if err := p.add(ctx, e, 0); err != nil {
			return err
		}
	}
	return p.end(ctx)
}

// lines reads events from a file and publishes them, starting at line number `from`. Whenever its
// input buffer runs empty, it sends the current batch even if that batch is not full. Events from a
// slow pipe are therefore not delayed.
func (p *publisher) lines(ctx context.Context, file *eventFile, from int, template *client.NewEvent) error {
	for {
		line, err := file.next()
		if errors.Is(err, io.EOF) {
			if p.published == 0 && len(p.batch) == 0 && p.firstRejection == nil {
				fmt.Fprintln(p.Err, "the file has no events")
			}
			return p.end(ctx)
		}
		if err == nil && file.line < from {
			continue
		}
		var e client.NewEvent
		if err == nil {
			e, err = parseEvent(line, template, p.zone, p.keyspace)
			err = atLine(file.line, err)
		}
		if err != nil {
			return p.stopAtBadLine(ctx, err, file.line)
		}
		p.noteCopy(line)
		if err := p.add(ctx, e, file.line); err != nil {
			return err
		}
		if file.bufferEmpty() && !p.atomic {
			if err := p.send(ctx); err != nil {
				return err
			}
		}
	}
}

// stopAtBadLine returns the error for a line that cannot be read or parsed. It first publishes the
// events before that line, unless --atomic is set.
func (p *publisher) stopAtBadLine(ctx context.Context, err error, line int) error {
	if !p.atomic {
		if err := p.send(ctx); err != nil {
			return err
		}
	}
	return p.partialError(err, line, false)
}

// partialError adds two facts to err: how many events were published, and at which line of the file
// the user should resume. If `twice` is true, it also warns that resuming could publish duplicates.
func (p *publisher) partialError(err error, line int, twice bool) error {
	if line == 0 || p.published == 0 && !twice {
		return err
	}
	remedy := fmt.Sprintf("then resume with --from-line %d", line)
	if twice {
		remedy += "; resuming may publish duplicates of events that have no message ID"
	}
	return cli.Partial(fmt.Errorf("%w; published so far: %s of the file", err, eventCount(uint64(p.published))), remedy)
}
