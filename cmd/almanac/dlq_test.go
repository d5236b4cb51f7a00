package main

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// The dead letters differ in nothing but their numbers and payloads.
func TestNumberSelectsOneDeadLetterAtBothLevels(t *testing.T) {
	for _, level := range []uint32{9, 10} {
		t.Run(fmt.Sprint("level ", level), func(t *testing.T) {
			t.Parallel()
			s := newShell(t)
			s.ok("topic", "create", "t", "--partitions", "1")
			s.ok("group", "create", "t", "--group", "workers")
			for i := range 5 {
				s.ok("event", "publish", "t", fmt.Sprint("letter", i))
			}
			for killed := 0; killed < 5; {
				for _, d := range s.receive("t") {
					s.settle("t", d.Id, almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP, 0)
					killed++
				}
			}
			s.pretendLevel(level)
			usedJobs := false
			s.dial = append(s.dial, grpc.WithChainUnaryInterceptor(func(
				ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
				options ...grpc.CallOption,
			) error {
				if method == almanacv1.Jobs_Change_FullMethodName {
					usedJobs = true
				}
				return invoke(ctx, method, in, out, conn, options...)
			}))
			for _, step := range [][2]string{
				{"dlq purge --number 1 --older-than 1h", `"purged":0`},
				{"dlq purge --number 1", `"purged":1`},
				{"dlq purge --number 1", `"purged":0`},
				{"dlq redrive --number 0", `"redriven":1`},
				{"event retry --number 3", `"retried":1`},
				{"dlq redrive --number 99", `"redriven":0`},
			} {
				out := s.ok(strings.Fields(step[0] + " t --group workers --partition 0 -o json")...)
				if !strings.Contains(out, `{"topic":"t","group":"workers",`+step[1]) {
					t.Errorf("%s prints %s", step[0], out)
				}
			}
			left := s.ok("dlq", "list", "t", "--group", "workers")
			if strings.Count(left, "\n") != 2 || !strings.Contains(left, "#2 ") || !strings.Contains(left, "#4 ") {
				t.Errorf("these dead letters are left:\n%s", left)
			}
			if usedJobs != (level == 10) {
				t.Errorf("the commands have called Jobs.Change: %t", usedJobs)
			}
			r := s.run("dlq", "purge", "t", "--group", "missing", "--partition", "0", "--number", "0")
			if !strings.Contains(r.err, "(not_found)") {
				t.Errorf("%+v", r)
			}
		})
	}
}

func TestSelectorRejectsANumberThatIsAmbiguous(t *testing.T) {
	t.Parallel()
	s, _ := jobsShell(t)
	const dead, backoff = almanacv1.JobState_JOB_STATE_DEAD, almanacv1.JobState_JOB_STATE_BACKOFF
	for _, selector := range []*almanacv1.JobSelector{
		{States: []almanacv1.JobState{dead}},
		{States: []almanacv1.JobState{dead, backoff}, Partition: new(uint32(0))},
	} {
		selector.Number = new(uint64(0))
		_, err := s.node().Client().Jobs.Change(t.Context(), &almanacv1.JobsChangeRequest{
			Topic: "t", Group: "g", Selector: selector, Action: almanacv1.JobAction_JOB_ACTION_RETRY,
		}, nil)
		if client.ReasonOf(err) != client.ReasonInvalid {
			t.Errorf("%v: %v", selector, err)
		}
	}
}

func TestRedriveFailsIfTheRetryListIsFull(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "workers", "--retry-limit", "2")
	s.ok("event", "publish", "t", "letter", "--count", "5")
	s.ok("event", "subscribe", "t", "--group", "workers", "--nack", "--give-up", "--count", "5")
	r := s.run("dlq", "redrive", "t", "--group", "workers")
	if r.code != 1 || !strings.Contains(r.out, "2 redriven") || !strings.Contains(r.err, "no room for 3") {
		t.Errorf("%+v", r)
	}
}
