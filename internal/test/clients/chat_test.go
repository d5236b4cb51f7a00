//go:build e2e

package clients

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

const (
	chatID          = "chat"
	chatAckDeadline = 3 * time.Second
	chatSenders     = 4 // Half of them use transactions, whose signals the node names differently.
	messagesPerRun  = 20
	maxMessageDelay = 100 * time.Millisecond
	// One fault occurs while the chats receive this many messages.
	messagesPerFault = 60
)

// Each interpreter has a chat on the same three nodes. A chat is one job, which replies to each
// message in a step, and ends each run with a transaction and a restart.
func TestWorkflowsReceiveEachMessageOnce(t *testing.T) {
	// It is not parallel, because it would make the workers of other tests miss their ack deadlines.
	tier.NeedProcesses(t)
	needDrivers(t)
	messages := tier.Size(t, 300, 3000)
	c := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: 3})
	c.Form()
	c.Client = c.NewClient(client.Options{Timeout: 3 * time.Minute, RetryFor: 3 * time.Minute})
	var chats []*chat
	for _, in := range interpreters() {
		chats = append(chats, startChat(t, c, in, messages))
	}
	for round := range messages / messagesPerFault {
		var senders errgroup.Group
		for _, ch := range chats {
			ch.send(&senders)
		}
		switch {
		case round == 1:
			whenBusy(chats, (*chat).split)
		case round%2 == 0 && round > 0:
			killNode(c, chats, c.Nodes[round/2%len(c.Nodes)])
		default:
			whenBusy(chats, (*chat).replaceWorker)
		}
		for _, ch := range chats {
			ch.awaitReplies()
		}
		if err := senders.Wait(); err != nil {
			t.Fatal(err)
		}
	}
	for _, ch := range chats {
		ch.check()
	}
}

type chat struct {
	*queue
	interpreter interpreter
	job         program.Job
	sent        int // the number of messages whose senders have been started

	mu      sync.Mutex
	replied []effect
}

func startChat(t *testing.T, c *proctest.Cluster, in interpreter, messages int) *chat {
	ch := &chat{queue: openQueue(t, c, "chat-"+in.name), interpreter: in}
	ch.Attempts = 50 // Each lost delivery uses up an attempt.
	ch.createTopic(ch.Name, chatAckDeadline)
	count := program.Statement{Op: program.Transaction, Name: "count", Attempts: ch.Attempts}
	replies := loop(messagesPerRun, receive(0, "message"), step("reply"))
	ch.job = program.Job{Path: chatID, Main: restarting(messages/messagesPerRun-1, replies, count)}
	ch.log.onEffect(ch.noteReply)
	ch.enqueue(ch.job)
	// This signal stays before all others, and must survive each restart.
	ch.must(ch.sendSignal(ch.context(), chatID, program.Signal{Name: "unread"}))
	ch.startWorker(in)
	t.Cleanup(ch.logRecordAfterFailure)
	return ch
}

func (ch *chat) logRecordAfterFailure() {
	if !ch.t.Failed() {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second) // The test's context has ended.
	defer cancel()
	record, err := ch.readRecord(ctx, chatID)
	ch.t.Logf("%s has the record %v (%v)", ch.Name, record, err)
}

// send starts the senders of the next messages. Each message is its sender and that sender's count.
func (ch *chat) send(senders *errgroup.Group) {
	first := ch.sent / chatSenders
	ch.sent += messagesPerFault
	for sender := range chatSenders {
		senders.Go(func() error {
			for i := range messagesPerFault / chatSenders {
				proctest.Pause(ch.t.Context(), rand.N(maxMessageDelay))
				if err := ch.sendMessage(ch.t.Context(), sender, first+i); err != nil {
					return fmt.Errorf("%s: sender %d: %w", ch.Name, sender, err)
				}
			}
			return nil
		})
	}
}

func (ch *chat) sendMessage(ctx context.Context, sender, number int) error {
	signal := program.Signal{Name: "message", Value: fmt.Sprint(sender, number)}
	if sender%2 == 0 {
		return ch.sendSignal(ctx, chatID, signal)
	}
	_, err := ch.client.Update(ctx, func(tx *client.Tx) error {
		return tx.SendSignal(ch.Name, client.EventRef{MessageID: chatID}, signal.Name, signal.Value)
	})
	return err
}

// noteReply keeps the first run of each step that replies to a message.
func (ch *chat) noteReply(e effect) {
	ch.mu.Lock()
	defer ch.mu.Unlock()
	isSameStep := func(other effect) bool { return other.step == e.step && other.job == e.job }
	if strings.HasPrefix(e.step, "reply") && !slices.ContainsFunc(ch.replied, isSameStep) {
		ch.replied = append(ch.replied, e)
	}
}

func (ch *chat) replies() []effect {
	ch.mu.Lock()
	defer ch.mu.Unlock()
	return ch.replied
}

// whenBusy applies a fault to each chat, once that has replied to some of its latest messages.
func whenBusy(chats []*chat, fault func(*chat)) {
	after := 1 + rand.N(messagesPerFault/2)
	remaining := slices.Clone(chats)
	poll.Until(chats[0].t, 30*time.Second, "the chats to reply", func(context.Context) string {
		var idle []*chat
		for _, ch := range remaining {
			if len(ch.replies()) < ch.sent-messagesPerFault+after {
				idle = append(idle, ch)
				continue
			}
			fault(ch)
		}
		remaining = idle
		if len(idle) > 0 {
			return idle[0].Name + " has not"
		}
		return ""
	})
}

func (ch *chat) replaceWorker() {
	ch.killWorker()
	ch.startWorker(ch.interpreter)
}

// split moves the job's partition to a new range.
func (ch *chat) split() {
	request := &almanacv1.RecordsDescribeRequest{
		Topic: ch.Name, Group: group, Event: &almanacv1.EventRef{MessageId: chatID}, AnyOrderingKey: true,
	}
	response, err := almanacv1.NewRecordsClient(ch.client.Conn()).Describe(ch.context(), request)
	ch.must(err)
	partition := response.Matches[0].GetPartition()
	_, err = ch.client.Cluster.Split(ch.context(), &almanacv1.SplitRequest{Topic: ch.Name, Partition: partition})
	ch.must(err)
}

// killNode kills a node when the first chat is busy, and restarts it when all are.
func killNode(c *proctest.Cluster, chats []*chat, n *localcluster.Node) {
	whenBusy(chats, func(*chat) {
		if n.Running() {
			c.Kill(n, "the chats are busy")
		}
	})
	c.Restart(n)
	awaitRejoin(c, n)
}

func (ch *chat) awaitReplies() {
	ch.await("the replies", func() string {
		n := len(ch.replies())
		return unless(n >= ch.sent, "there are %d of %d", n, ch.sent)
	})
}

// check compares the chat with a reference that gets the messages in the order of their replies.
func (ch *chat) check() {
	record := ch.awaitRecord(ch.job, chatID, hasEnded)
	var signals []program.Signal
	var next [chatSenders]int
	for _, e := range ch.replies() {
		value := strings.TrimPrefix(e.input.Last(), "message=")
		var sender, number int
		_, err := fmt.Sscan(value, &sender, &number)
		ch.must(err)
		if number != next[sender] {
			ch.t.Fatalf("%s has received the message %d of sender %d instead of %d", ch.Name, number, sender, next[sender])
		}
		next[sender]++
		signals = append(signals, program.Signal{Name: "message", Value: value})
	}
	result := ch.compareRuns(signals)
	var got program.Seen
	if record.Status != succeeded || json.Unmarshal(record.Result, &got) != nil || got != result {
		ch.errorf("want the result %q; got %v", result, record)
	}
	if len(record.Signals) != 1+messagesPerRun || record.Signals[0].Name != "unread" {
		ch.errorf("want the unread signal and those of the last run; got %v", record.Signals)
	}
	if lines := ch.lines("unexpected"); len(lines) > 0 {
		ch.errorf("calls have thrown %q", lines)
	}
	run, _ := runOf(record)
	ch.t.Logf("%s has received %d messages, with %d restarts and %d kills", ch.Name, len(signals), run, len(ch.killed))
}

// compareRuns checks the inputs, keys and commits of all runs, and returns the reference's result.
func (ch *chat) compareRuns(signals []program.Signal) program.Seen {
	keys := &comparison{keyOwners: map[string]string{}}
	for job := ch.job; ; {
		want := program.Start(job, signals, nil)
		for !want.Done() {
			ch.must(want.End(want.Open()[0]))
		}
		runs := map[string][]effect{}
		for _, e := range ch.log.of(job.Path) {
			if e.input != want.Calls[e.step].Input {
				ch.t.Fatalf("%s: %s:%s has run with %q, want %q", ch.Name, e.job, e.step, e.input, want.Calls[e.step].Input)
			}
			if want.Calls[e.step].Op == program.Step {
				runs[e.step] = append(runs[e.step], e)
			}
		}
		for _, effects := range runs {
			ch.must(keys.checkKeys(effects))
		}
		ch.must(compareCommits(ch.commits(job), commitsOf(want)))
		if !want.Restarts() {
			return want.Result
		}
		job = job.Next(want.Result)
		signals = want.Unread()
	}
}
