package main

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// The dead letters differ in nothing but their numbers and payloads.
func TestNumberSelectsOneDeadLetterAtBothLevels(t *testing.T) {
	for level, service := range map[uint32]string{9: "DeadLetters", 10: "Jobs"} {
		t.Run(fmt.Sprint("level ", level), func(t *testing.T) {
			t.Parallel()
			s := newShell(t)
			s.ok("topic", "create", "t", "--partitions", "1")
			s.ok("group", "create", "t", "--group", "g")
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
				out := s.ok(strings.Fields(step[0] + " t --group g --partition 0 -o json")...)
				if !strings.Contains(out, `{"topic":"t","group":"g",`+step[1]) {
					t.Errorf("%s prints %s", step[0], out)
				}
			}
			left := s.ok("dlq", "list", "t", "--group", "g")
			if strings.Count(left, "\n") != 2 || !strings.Contains(left, "#2 ") || !strings.Contains(left, "#4 ") {
				t.Errorf("these dead letters are left:\n%s", left)
			}
			if usedJobs != (service == "Jobs") {
				t.Errorf("the commands have not used the service %s", service)
			}
			r := s.run("dlq", "purge", "t", "--group", "missing", "--partition", "0", "--number", "0")
			if !strings.Contains(r.err, "(not_found)") {
				t.Errorf("%+v", r)
			}
		})
	}
}
