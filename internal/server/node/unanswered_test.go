package node

import (
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestUnansweredCountsMissedDeadlinesButNoAnswers(t *testing.T) {
	p := startPolled(t, 1, 0, &almanacv1.GroupPolicy{BackoffMs: new(int64(1))})
	d := p.deliveries[0]
	var want uint32
	// The first deadline passes before any client command has raised the range's feature level.
	for _, action := range []string{"EXTEND", "NACK", "SNOOZE", "RELEASE", "EXTEND", "NACK"} {
		if action == "EXTEND" {
			p.want(d, action, 1, extended) // the deadline then passes at once
			want++
		} else {
			p.want(d, action, 0, retrying)
		}
		d = p.receive(60_000)
		if d.GetUnanswered() != want {
			t.Fatalf("after %s, the delivery is %v, want %d unanswered", action, d, want)
		}
	}
}
