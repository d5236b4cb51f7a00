package main

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

const rootHelp = `Almanac is a distributed key-value store with a built-in event scheduler.
To try it, run "almanac demo". For details of a command, run "almanac help COMMAND".`

// helpTopics are the subjects that concern many commands. `almanac help NAME` prints the text.
var helpTopics = []struct{ name, summary, text string }{
	{"connecting", "Node addresses and timeouts", connectingHelp},
	{"exit-codes", "The meaning of each exit code", exitCodesHelp},
	{"jobs", "The commands that inspect and repair jobs and workflows", jobsHelp},
	{"limits", "Default limits of keys and events", limitsHelp},
	{"output", "Text and JSON output", outputHelp},
	{"sizes", "Formats of sizes", sizesHelp},
	{"times", "Formats of times and durations", timesHelp},
}

const connectingHelp = `A command connects to the nodes in --endpoints, or else to those in ALMANAC_ENDPOINTS. The
default is 127.0.0.1:7400.

A command fails if it cannot connect to any node within 4 seconds. To change this timeout, pass
--request-timeout.`

const exitCodesHelp = `Exit codes:
  0  success
  1  error
  2  invalid usage
  3  timeout`

const jobsHelp = `Programs declare tasks and workflows with a client library. Almanac stores each of their jobs
as an event, whose message ID is the job's ID. A queue is a topic, and its consumer group is
named "workers". These examples use the queue "shop":

  almanac event list shop --group workers --state dead     # list the jobs in one state
  almanac event get shop --id order-17                     # show a job's steps and result
  almanac event signal shop paid --id order-17             # send a signal to a workflow
  almanac event retry shop --group workers --id order-17   # run a retrying or dead job now
  almanac event cancel shop --id order-17                  # cancel a job or a workflow
  almanac dlq redrive shop --group workers                 # run all dead jobs again
  almanac group pause shop --group workers                 # pause the queue
  almanac schedule list shop                               # list the queue's cron rules`

const limitsHelp = `Default limits:
  key            4 KiB
  etcd request   1.5 MiB
  event payload  4 MiB
  event batch    16 MiB and 10,000 events
  due time       up to 100 years ahead`

const outputHelp = `Results go to stdout. Messages and progress go to stderr.

With -o json, each result is one JSON object on its own line. An event's position (its place in
a partition) is a string. A revision (the timestamp of a write) appears twice: as a number in
<field>, and as a string in <field>_str. A value that is not valid UTF-8 appears base64-encoded
in <field>_base64. Characters outside ASCII are escaped, as in \u00fc, so no shell alters them.`

const sizesHelp = `The sizes 512MiB, 256Mi and 512m use powers of 1024. 1GB and 1G use powers of 1000.`

const timesHelp = `Times: use RFC 3339, milliseconds since 1970, or a form such as "2026-11-29 09:00",
"29.11.2026 9:00", "Nov 29 9am", "monday 17:30", "tomorrow 9:00" or "09:00". The default output
of date, Go, Java, JavaScript and Python also works. If a flag expects a time in the past,
"monday" means last Monday.

Times are in the local time zone. For another zone, pass --tz or append it, as in "9:00 +0530"
or "9:00 Asia/Kolkata".

Ambiguous dates such as 01/02/2027 or 202803150800 are rejected. Times that a daylight saving
change skips or repeats are also rejected.

Durations: use a form such as 100ms, 90m, 1d12h, 2w or PT15M. A day is 24 hours. If data is
deleted after the duration, 6m is rejected, because it may mean months: write 6min or 186d.`

// addHelp adds the help topics to root, and replaces root's own help page.
func addHelp(root *cobra.Command) {
	for _, topic := range helpTopics {
		root.AddCommand(cli.NewHelpTopic(topic.name, topic.summary, topic.text))
	}
	root.InitDefaultHelpCmd()
	if help, _, err := root.Find([]string{"help"}); err == nil {
		help.Args = cli.CheckHelpArgs
	}
	standardHelp := root.HelpFunc()
	root.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		if cmd.HasParent() {
			standardHelp(cmd, args)
			return
		}
		printRootHelp(cmd)
	})
}

// printRootHelp differs from cobra's page in that it lists the commands before the usage line.
func printRootHelp(root *cobra.Command) {
	out := root.OutOrStdout()
	printRow := func(name, summary string) { fmt.Fprintf(out, "  %-11s %s\n", name, summary) }
	fmt.Fprintln(out, root.Long)
	for _, group := range root.Groups() {
		fmt.Fprintf(out, "\n%s\n", group.Title)
		for _, cmd := range root.Commands() {
			if cmd.GroupID == group.ID {
				printRow(cmd.Name(), cmd.Short)
			}
		}
	}
	fmt.Fprint(out, "\nTopics for \"almanac help TOPIC\":\n")
	for _, topic := range helpTopics {
		printRow(topic.name, topic.summary)
	}
	fmt.Fprintf(out, "\nUsage:\n  almanac [flags] COMMAND\n\nFlags:\n%s", root.LocalFlags().FlagUsages())
}
