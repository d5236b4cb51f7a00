package events

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/textfile"
	"github.com/almanacdb/almanac/internal/gateway/push"
)

const pushHelp = `With --push, the cluster delivers the group's events itself, each as an HTTP POST with a JSON
body. A 2xx status acks the event. Signs of an outage, such as no response, 404, 429 or a status
above 500, are retried for at least six hours. A status such as 400 or 500 is a nack. Private
addresses and plain HTTP must be allowed on the nodes, with "almanac start --push-allow".`

// pushFlags are the flags that make a consumer group push its events to a URL.
type pushFlags struct{ url, secretFile string }

func (f *pushFlags) add(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.url, "push", "", "URL to which the cluster POSTs each event; pass '' to stop pushing")
	cmd.Flags().StringVar(&f.secretFile, "push-secret-file", "",
		"file with the secret (whsec_ and base64) that signs each request as in Standard Webhooks; - for stdin")
}

// settings returns the push settings whose flags were passed, or nil if none was passed.
func (f *pushFlags) settings(a *cli.App, cmd *cobra.Command) (*almanacv1.PushSettings, error) {
	s := &almanacv1.PushSettings{Url: cli.Given(cmd, "push", new(strings.TrimSpace(f.url)))}
	if s.GetUrl() != "" {
		if _, err := push.ParseURL(s.GetUrl()); err != nil {
			return nil, asUsage(err)
		}
	}
	if !cmd.Flags().Changed("push-secret-file") {
		if s.Url == nil {
			return nil, nil
		}
		return s, nil
	}
	if f.secretFile == "" { // This is typically an unset variable.
		return nil, cli.Usage(errors.New("--push-secret-file must not be empty"),
			"pass the file that contains the secret; to stop signing, pass --push '' and then set the URL again")
	}
	b, err := a.Content("", f.secretFile, "push secret")
	if err != nil {
		return nil, err
	}
	text, err := textfile.Decode(b)
	if err != nil {
		return nil, cli.Usage(fmt.Errorf("reading the push secret: %w", err), textfile.Remedy)
	}
	// Editors add a newline, and base64 tools wrap long lines.
	s.Secret = new(strings.Join(strings.Fields(string(text)), ""))
	return s, asUsage(push.CheckSecret(s.GetSecret()))
}

// addPushState adds the state of a group's push target to a row of `almanac group describe`.
func addPushState(r *cli.Record, d *almanacv1.GroupsDescribeResponse) {
	state := "ok"
	if d.GetPushUnavailableSinceMs() != 0 {
		state = "unavailable"
	}
	r.Column("push", state, (&cli.Record{}).Str("push", d.GetGroup().GetPushUrl()).Str("push_state", state).
		Num("push_unavailable_since_ms", d.GetPushUnavailableSinceMs()).Str("push_error", d.GetPushError()))
}
