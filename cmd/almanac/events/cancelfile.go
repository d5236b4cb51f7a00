package events

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// cancelsPerRequest is the size of the batches of `almanac event cancel --file`.
const cancelsPerRequest = 1000

// cancelListed implements `almanac event cancel --file`.
func (f *cancelFlags) cancelListed(cmd *cobra.Command, a *cli.App, topic string) error {
	others := []string{"id", "at-position", "partition", "all", "dry-run", "force", "group", "state"}
	for _, name := range slices.Concat(others, jobFilters) {
		if cmd.Flags().Changed(name) {
			return cli.Usagef("--file cannot be combined with --%s", name)
		}
	}
	file, opened, err := openEvents(f.file, a.In)
	if err != nil {
		return err
	}
	defer opened.Close()
	err = file.checkListing(1, func(line []byte) error {
		_, err := parseListedRef(line, topic)
		return err
	})
	if err != nil {
		return err
	}
	return a.With(cmd.Context(), func(c *client.Client) error {
		answers, err := cancelLines(cmd.Context(), c, topic, file)
		if err != nil && len(answers) == 0 {
			return err
		}
		if err != nil {
			err = cli.Partial(err, "")
		}
		return errors.Join(err, reportCancels(a, answers))
	})
}

// cancelLines cancels the events of a listing, and counts the answers even if it fails partway.
func cancelLines(
	ctx context.Context, c *client.Client, topic string, file *eventFile,
) (map[client.EventAnswer]uint64, error) {
	answers := map[client.EventAnswer]uint64{}
	for {
		refs, err := nextRefs(file, topic)
		if err != nil || len(refs) == 0 {
			return answers, err
		}
		changes, err := c.Events.Cancel(ctx, topic, refs...)
		if err != nil {
			return answers, err
		}
		for _, change := range changes {
			answers[change.Answer]++
		}
	}
}

// nextRefs reads the next batch of a listing, which is empty at the end.
func nextRefs(file *eventFile, topic string) (refs []client.EventRef, err error) {
	for len(refs) < cancelsPerRequest {
		line, err := file.next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return nil, err
		}
		ref, err := parseListedRef(line, topic)
		if err != nil {
			return nil, atLine(file.line, err)
		}
		refs = append(refs, ref)
	}
	return refs, nil
}

// parseListedRef returns a reference to the event in one line of a listing. It uses the handle,
// because the message ID may since belong to a newer event.
func parseListedRef(line []byte, topic string) (ref client.EventRef, err error) {
	l, err := decodeListed(line)
	switch {
	case err != nil:
		return ref, err
	case l.Topic != topic:
		return ref, cli.Usage(fmt.Errorf("the event belongs to the topic %q, not to %q", l.Topic, topic),
			"pass the topic that the file was listed from")
	case l.Partition == nil, l.Handle == "":
		return ref, cli.Usage(errors.New("the field partition or handle is missing"), listAgain)
	}
	ref.Partition = *l.Partition
	ref.Handle, err = parsePosition(l.Handle)
	return ref, err
}

func reportCancels(a *cli.App, answers map[client.EventAnswer]uint64) error {
	r := &cli.Record{}
	for _, answer := range []client.EventAnswer{
		client.AnswerCancelled, client.AnswerWithdrawn, client.AnswerHandedOut,
		client.AnswerAlreadyCancelled, client.AnswerNotFound,
	} {
		r.Num(string(answer), int64(answers[answer]))
	}
	text := "cancelled " + eventCount(answers[client.AnswerCancelled]+answers[client.AnswerWithdrawn])
	if late := answers[client.AnswerHandedOut]; late > 0 {
		text += fmt.Sprintf("; also cancelled %s that may have been delivered", eventCount(late))
	}
	if gone := answers[client.AnswerAlreadyCancelled] + answers[client.AnswerNotFound]; gone > 0 {
		text += "; already cancelled or gone: " + eventCount(gone)
	}
	return a.Emit(a.Out, r, text)
}
