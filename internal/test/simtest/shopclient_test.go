package simtest

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// shopClient makes a keyspace or a topic, has transactions write there and in what stays, and
// deletes it under way. Then it makes the next one. What stays must have all of each transaction,
// or nothing.
type shopClient struct {
	w        *World
	n        int
	name     string
	keyspace base.KeyspaceID // 0: it is a topic
	topic    base.TopicID
	open     bool // it is not deleted yet
	trying   int  // transactions under way
	writes   int  // so far, so that each has a value of its own
	stopped  bool
	written  int                                // the latest n for which a write was acknowledged
	gone     map[base.KeyspaceID]base.Timestamp // by when these were deleted
}

func (c *shopClient) idle() bool     { return c.stopped && c.trying == 0 }
func (c *shopClient) String() string { return fmt.Sprintf("the client of %s", c.name) }

// isUnwritten reports whether a text names the newest keyspace or topic, and no write to that has
// been acknowledged.
func (c *shopClient) isUnwritten(text string) bool {
	return c != nil && c.written < c.n && strings.Contains(text, strconv.Quote(c.name))
}

// next makes a keyspace or a topic.
func (c *shopClient) next() {
	w := c.w
	if c.stopped = w.load.stopping; c.stopped {
		return
	}
	if !w.catalogued {
		w.after(100*time.Millisecond, c.next)
		return
	}
	c.n++
	c.name = fmt.Sprintf("shop %d", c.n)
	ask := &wire.PlacementRequest{
		CreateKeyspace: &wire.CreateKeyspace{Name: c.name, Protocol: w.cfg.Protocol, IfNotExists: true},
	}
	if c.n%2 == 0 {
		ask = &wire.PlacementRequest{
			CreateTopic: &wire.CreateTopic{Name: c.name, Partitions: 1, Protocol: w.cfg.Protocol, IfNotExists: true},
		}
	}
	w.order(ask, func(reply *wire.PlacementReply, _ error) {
		c.keyspace, c.topic, c.open = 0, 0, true
		if reply.Keyspace != nil {
			c.keyspace = reply.Keyspace.ID
		} else {
			c.topic = reply.Topic.ID
		}
		for range 3 {
			c.write()
		}
		w.after(w.between(100*time.Millisecond, 3*time.Second), c.delete)
	})
}

func (c *shopClient) delete() {
	ask := &wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: c.name}}
	if c.keyspace != 0 {
		ask = &wire.PlacementRequest{DeleteKeyspace: &wire.DeleteKeyspace{Name: c.name}}
	}
	c.w.order(ask, func(*wire.PlacementReply, error) {
		c.w.count.Dropped++
		if c.keyspace != 0 {
			// somebody may know a later time than the clients
			c.gone[c.keyspace] = base.TimestampAt(c.w.load.latest.Millis() + 1000)
		}
		c.open = false
		c.w.after(c.w.between(10*time.Millisecond, time.Second), c.next)
	})
}

// write commits one transaction after another, until the keyspace or topic is gone.
func (c *shopClient) write() {
	w := c.w
	if !c.open {
		return
	}
	c.trying++
	t := &wanted{client: 80}
	c.writes++
	value := fmt.Appendf(nil, "%s, %d", c.name, c.writes)
	if c.keyspace != 0 {
		t.Writes = append(t.Writes, mvcc.Write{Key: keys.User(c.keyspace, []byte("order")), Value: value})
	} else {
		gone := base.PartitionID{Topic: c.topic}
		t.items = append(t.items, timeline.Item{Partition: gone, Publish: &timeline.NewEvent{Payload: value}})
	}
	if c.keyspace != 0 && w.load.events.started && w.chance(0.5) { // then what is deleted has the primary
		w.addEvents(t)
	} else {
		t.Writes = append(t.Writes, mvcc.Write{Key: logical(list(w.rng.IntN(lists))), Value: value})
	}
	n := c.n
	t.done = func(_ base.Timestamp, err error) {
		c.trying--
		switch kind := fault.KindOf(err); {
		case err == nil:
			w.count.Transferred++
			c.written = max(c.written, n)
		case kind != fault.NotFound && kind != fault.ItemRefused && kind != fault.UnknownOutcome && !nothingDone(err):
			w.violated("a transaction that writes %s was answered: %v", c.name, err)
		}
		w.after(w.between(time.Millisecond, 60*time.Millisecond), c.write)
	}
	w.commit(t)
}
