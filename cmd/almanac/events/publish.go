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
	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/cmd/almanac/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// These are the limits of one publish request. The server allows much more.
const (
	maxPublishEvents = 1000
	maxPublishBytes  = 4 << 20
)

// publishFlags are the flags of event publish.
type publishFlags struct {
	whenFlags
	id, key, file   string
	onlyIf          string
	count, fromLine int
	expect          int64
	replace, atomic bool
}

func newEventPublishCommand(a *cli.App) *cobra.Command {
	var f publishFlags
	cmd := &cobra.Command{
		Use:   "publish TOPIC [PAYLOAD|-]",
		Short: "Publish events that are due now or later",
		Long: `Publish an event, due at once unless --at or --in says otherwise. The payload - is
read from stdin. With --count N the payloads become PAYLOAD-1 to PAYLOAD-N, and the ids
ID-1 to ID-N if --id is given.

--at takes a time as "almanac --help" describes it. Without a day it is today. A time or day
that has passed is refused. But programs may be late: an RFC 3339 time up to a day ago, and
any milliseconds that have passed, mean now.

--only-if names a condition on keys, in the words of "almanac txn". When the event is due,
groups get it only if the condition holds. Until then it can be cancelled and moved.
Values compare as bytes, not as numbers. For a missing key no comparison of a value holds,
not even !=; test for it with absent.

--file reads many events from a file, or from stdin with -, each as a JSON object on a
line of its own: payload or payload_base64, id, key, at or in, headers, replace,
expect_last, only_if. A refused event costs the others nothing; the exit code is 1 then. A line
that can't be read ends the command. Those before it are published, and --from-line goes
on there.

Where the topic's rate is limited, the command waits as long as it must.`,
		Example: `almanac event publish reminders 'call back' --in 5s
almanac event publish reminders 'call back' --at 'tomorrow 9:00'
almanac event publish reminders 'order 17 is not paid' --in 30m --only-if 'orders/17 value = open'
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
	flags.StringVar(&f.file, "file", "", "read events from this file, one JSON object a line; - is stdin")
	flags.IntVar(&f.fromLine, "from-line", 1, "begin with this line of --file")
	flags.StringVar(&f.id, "id", "", "message id: while it is taken, publishing it again does nothing")
	flags.StringVar(&f.key, "key", "", "ordering key: events with the same one share a partition")
	flags.IntVar(&f.count, "count", 1, "number of events")
	flags.BoolVar(&f.replace, "replace", false, "a pending event with the same id moves and becomes this one")
	flags.Int64Var(&f.expect, "expect", 0,
		"publish only if the last event of the key has this sequence; -1: if it has none")
	flags.StringVar(&f.onlyIf, "only-if", "",
		"groups get the event only if this holds when it is due, like 'orders/17 value = open and carts/17 absent'")
	cli.KeyspaceVar(flags, &a.Keyspace)
	flags.BoolVar(&f.atomic, "atomic", false, "publish all events or none; they need the same key")
	return cmd
}

// template returns the event that the flags describe, and the time zone of --tz.
func (f *publishFlags) template(cmd *cobra.Command, keyspace string) (client.NewEvent, *time.Location, error) {
	e, zone, err := f.event(cmd)
	if err != nil {
		return e, nil, err
	}
	e.MessageID, e.Replace, e.ExpectLast = f.id, f.replace, cli.Given(cmd, "expect", &f.expect)
	if f.key != "" {
		e.OrderingKey = []byte(f.key)
	}
	if cmd.Flags().Changed("only-if") {
		if e.OnlyIf, err = keys.ParseGuard(f.onlyIf, keyspace); err != nil {
			return e, nil, cli.Usage(fmt.Errorf("--only-if: %w", err),
				"write it like 'orders/17 value = open and carts/17 absent'")
		}
	}
	many := cmd.Flags().Changed("count")
	switch {
	case f.file != "" && (!e.Due.IsZero() || cmd.Flags().Changed("in") || many || f.id != "" ||
		f.key != "" || cmd.Flags().NArg() == 2):
		err = cli.Usagef("the events of --file say themselves what they are: PAYLOAD, --at, --in, --id, --key and " +
			"--count don't go with it")
	case f.fromLine < 1 || f.file == "" && cmd.Flags().Changed("from-line"):
		err = cli.Usagef("--from-line is at least 1, and goes with --file")
	case many && f.count < 1:
		err = cli.Usagef("--count is at least 1")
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

// publisher sends events in batches, and prints what became of each.
type publisher struct {
	*cli.App
	c             *client.Client
	topic         string
	zone          *time.Location
	atomic        bool
	printRejected bool // also the events that are refused

	keyspace string // of guards in a file

	batch           []client.NewEvent
	lineNumbers     []int // the lines of a file on which the events of the batch stand
	bytes           int
	published       int       // number of events that the topic has
	firstRejection  error     // why the first event was refused that was
	rateNotice      sync.Once // tells that the topic's limits slow the command down
	cancelledNotice sync.Once // tells that an event has the id of a cancelled one
}

// add sends the batch if the event does not fit, and adds the event to the next one. line is where
// it stands in a file.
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

// end sends what is left, and returns why an event was refused, if one was.
func (p *publisher) end(ctx context.Context) error {
	if err := p.send(ctx); err != nil {
		return err
	}
	return p.firstRejection
}

// send publishes the batch. Its error is not about single events that were refused.
func (p *publisher) send(ctx context.Context) error {
	if len(p.batch) == 0 {
		return nil
	}
	results := p.publish(ctx)
	cancelled := p.cancelled(ctx, results)
	out := bufio.NewWriter(p.Out)
	var failed error
	// the line with the first event that failed, and whether others from there on come twice if
	// they are sent again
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
		if err := p.print(out, &p.batch[i], r, cancelled[i]); err != nil {
			return err
		}
	}
	p.batch, p.lineNumbers, p.bytes = p.batch[:0], p.lineNumbers[:0], 0
	if err := out.Flush(); failed == nil {
		return err
	}
	return p.partialError(failed, next, twice)
}

// publish sends the batch, and again those of its events that the topic's limits did not let pass.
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
			if err := results[i].Err; client.ReasonOf(err) == "rate_limited" {
				late, events, wait = append(late, i), append(events, p.batch[i]), max(wait, err.RetryAfter)
			}
		}
		if len(late) == 0 {
			return results
		}
		if len(late) > 1 {
			wait = max(wait, time.Second) // by then a whole second's worth may pass at once
		}
		p.rateNotice.Do(func() { fmt.Fprintln(p.Err, "the topic's rate is limited: the command waits as long as it must") })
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

// cancelled says which events have the id of one that was cancelled, so that neither ever comes.
func (p *publisher) cancelled(ctx context.Context, results []client.Published) []bool {
	var lookups errgroup.Group
	lookups.SetLimit(64)
	cancelled := make([]bool, len(results))
	for i, r := range results {
		if r.Outcome != client.PublishDuplicate {
			continue
		}
		lookups.Go(func() error {
			id := client.EventRef{MessageID: p.batch[i].MessageID, OrderingKey: p.batch[i].OrderingKey}
			e, _, err := p.c.Events.Get(ctx, p.topic, id)
			// what was due may have gone by retention
			gone := client.ReasonOf(err) == client.ReasonNotFound && r.Position.DueMS > time.Now().UnixMilli()
			cancelled[i] = gone || err == nil && e.State == client.EventCancelled
			if cancelled[i] {
				p.cancelledNotice.Do(func() {
					fmt.Fprintf(p.Err, "event %s was cancelled, and its id stays taken: nothing was published; "+
						"--replace publishes it all the same\n", cli.Printable([]byte(id.MessageID)))
				})
			}
			return nil
		})
	}
	_ = lookups.Wait() // no call returns an error: an event of which nobody knows is printed as it is
	return cancelled
}

func (p *publisher) print(out io.Writer, e *client.NewEvent, result *client.Published, cancelled bool) error {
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
	if cancelled {
		r.Num("due_ms", 0).Str("outcome", result.Outcome.String()).Flag("cancelled", true)
		return p.Emit(out, r, fmt.Sprintf("%s/%d %s of a cancelled event",
			p.topic, result.Partition, result.Outcome)+idAndKeyText(e.MessageID, e.OrderingKey))
	}
	r.Num("due_ms", result.Position.DueMS).Str("outcome", result.Outcome.String())
	text := fmt.Sprintf("%s/%d %s due %s",
		p.topic, result.Partition, result.Position, cli.ClockText(result.Position.DueMS, p.zone))
	if result.Outcome != client.PublishDone {
		text += " " + result.Outcome.String()
	}
	return p.Emit(out, r, text)
}

// copies publishes count events that are made from a pattern.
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

// lines publishes the events of a file, beginning with a line. Those that come slowly through a
// pipe do not wait for each other.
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

// stopAtBadLine ends the command at a line that cannot be read. It publishes the events before it, unless
// they are atomic.
func (p *publisher) stopAtBadLine(ctx context.Context, err error, line int) error {
	if !p.atomic {
		if err := p.send(ctx); err != nil {
			return err
		}
	}
	return p.partialError(err, line, false)
}

// partialError returns an error that also says how many events of the file the topic has, and how to go
// on with a line. twice says that events may come twice then.
func (p *publisher) partialError(err error, line int, twice bool) error {
	if line == 0 || p.published == 0 && !twice {
		return err
	}
	remedy := fmt.Sprintf("afterwards go on with --from-line %d", line)
	if twice {
		remedy += "; events behind it that have no id may come twice"
	}
	return cli.Partial(fmt.Errorf("%w; the topic has %s of the file", err, eventCount(uint64(p.published))), remedy)
}
