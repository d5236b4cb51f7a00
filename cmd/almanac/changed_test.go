package main

import (
	"context"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// stubAdminCalls fakes the services that the in-memory server lacks: access control, keyspaces and
// backups. Each call succeeds with a minimal response.
func stubAdminCalls(
	ctx context.Context, method string, request, response any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	options ...grpc.CallOption,
) error {
	if r, ok := response.(*almanacv1.BackupsBeginResponse); ok {
		r.Revision = 1
	}
	for _, service := range []string{"Access", "Keyspaces", "Backups"} {
		if strings.HasPrefix(method, "/almanac.v1."+service+"/") {
			return nil
		}
	}
	return invoke(ctx, method, request, response, conn, options...)
}

// Commands that create or alter something confirm in one line if stdout is a terminal. For a pipe
// they print a table, even if stderr is a terminal, and JSON output is the same everywhere.
func TestChangesAreConfirmedInOneLineOnTerminal(t *testing.T) {
	for _, mode := range []string{"terminal", "pipe", "json"} {
		s, dir := newFakeShell(t), t.TempDir()
		s.terminal, s.terminalOut = true, mode != "pipe"
		s.dial = []grpc.DialOption{grpc.WithChainUnaryInterceptor(stubAdminCalls)}
		for _, x := range []struct{ line, confirmation, firstField string }{
			{"topic create t", "created topic t (partitions: 8)\n", "topic"},
			{"topic create t --if-not-exists", "topic t exists (partitions: 8)\n", "topic"},
			{"topic alter t --retention 1h", "updated topic t\n", "topic"},
			{"group create t --group g", "created group g of topic t\n", "topic"},
			{"group create t --group g --if-not-exists", "group g of topic t exists\n", "topic"},
			{"group create t --group h --if-not-exists", "created group h of topic t\n", "topic"},
			{"group alter t --group g --max-attempts 3", "updated group g of topic t\n", "topic"},
			{"group pause t --group g", "paused group g of topic t\n", "topic"},
			{"group resume t --group g", "resumed group g of topic t\n", "topic"},
			{"keyspace create k", "created keyspace k\n", "keyspace"},
			{"keyspace create k --if-not-exists", "keyspace k already exists\n", "keyspace"},
			{"keyspace alter k --replicas 3", "updated keyspace k\n", "keyspace"},
			{"user add ann", "created user ann\n", "user"},
			{"user add a\x1bb", `"created user a\x1bb"` + "\n", "user"},
			{"user alter ann view", "updated user ann\n", "user"},
			{"role add staff", "created role staff\n", "role"},
			{"role alter staff view", "updated role staff\n", "role"},
			{"backup create DIR", "created backup ", "backup"},
			{"cert ca --certs DIR", "created certificate " + filepath.Join(dir, "ca.crt") + "\n", "file"},
		} {
			args := strings.Fields(x.line)
			if last := &args[len(args)-1]; *last == "DIR" {
				*last = dir
				if args[0] == "backup" {
					*last = t.TempDir()
				}
			}
			prefix, lines := x.confirmation, 1
			switch mode {
			case "pipe":
				prefix, lines = strings.ToUpper(x.firstField)+" ", 2
			case "json":
				prefix, args = `{"`+x.firstField+`":`, append(args, "-o", "json")
			}
			if out := s.ok(args...); !strings.HasPrefix(out, prefix) || strings.Count(out, "\n") != lines {
				t.Errorf("%s, %q: got %q, want %d lines that start with %q", mode, x.line, out, lines, prefix)
			}
		}
	}
}

func TestProtocolChangeIsConfirmedInOneLineOnTerminal(t *testing.T) {
	s := newFakeShell(t)
	s.dial = []grpc.DialOption{grpc.WithChainUnaryInterceptor(stubAdminCalls)}
	args := []string{"keyspace", "alter", "k", "--protocol", "chain", "--no-wait"}
	if out := s.ok(args...); strings.Count(out, "\n") != 5 {
		t.Errorf("a pipe gets %q, want five fields", out)
	}
	s.terminalOut = true
	if out := s.ok(args...); !strings.HasPrefix(out, "updated keyspace k (") || strings.Count(out, "\n") != 1 {
		t.Errorf("a terminal gets %q, want one line", out)
	}
}

func TestCreateIfNotExistsAppliesItsFlags(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "2", "--retention", "1h")
	s.wantOutput("topic create t --if-not-exists --rate-events 7 -o json", `"retention_ms":3600000,.*"rate_events":7`)
	r := s.run("topic", "create", "t", "--if-not-exists", "--partitions", "3")
	if r.code == 0 || !strings.Contains(r.err, "2 partitions instead of 3") {
		t.Errorf("another number of partitions has the result %+v", r)
	}
	s.ok("group", "create", "t", "--group", "g", "--max-attempts", "3")
	s.wantOutput("group create t --group g --if-not-exists --max-deliveries 9 -o json",
		`"max_attempts":3,.*"max_deliveries":9`)
}
