package main

import (
	"net"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestOutboxNeverPrintsPassword(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			conn.Close()
		}
	}()
	server := listener.Addr().String()
	host, port, _ := net.SplitHostPort(server)
	t.Setenv("PGHOST", host)
	t.Setenv("PGPORT", port)

	s := newShell(t)
	for _, address := range []string{
		"postgres://shop:hunter2@" + server + "/shop",
		"postgres://shop:hunter2%zz@" + server + "/shop",
		"postgres://" + server + "/hunter2@" + server + "/shop",
		"postgres://" + server + "/shop?password=hunter2&sslmode=wrong",
		"postgis://shop:hunter2@" + server + "/shop?sslmode=disable",
		"password = 'hunter2",
	} {
		t.Setenv("DATABASE_URL", address)
		for _, args := range [][]string{
			{"relay"}, {"relay", "--database", address}, {"relay", "--databse=" + address}, {"relay", address},
			{"relay", "--help"}, {"relay", "-database=" + address}, {"status", "-d" + address},
			{"adopt", "---database=" + address}, {"relay", "--poll-interval", address},
			{address}, {address, "relay", "-o", "json"}, {"-database=" + address}, {"-database", address},
		} {
			r := s.run(append([]string{"outbox"}, args...)...)
			if printed := r.out + r.err; printed == "" || strings.Contains(printed, "hunter2") {
				t.Errorf("%s with %q prints %q", address, args, printed)
			}
		}
	}
}

func TestOutboxRejectsBadUsage(t *testing.T) {
	for _, name := range []string{"DATABASE_URL", "PGHOST", "PGDATABASE", "PGSERVICE"} {
		t.Setenv(name, "")
	}
	t.Setenv("PGPORT", "invalid") // a missing check must not reach the developer's own database
	s := newShell(t)
	for line, want := range map[string]string{
		"outbox status":                   "pass --database",
		"outbox rely":                     "did you mean almanac outbox relay",
		"outbox relay --databse=x":        "did you mean --database",
		"outbox adopt":                    "keep or discard",
		"outbox relay --poll-interval 0s": "at least 1ms",
		"outbox relay --keep-applied -1h": "--keep-applied",
	} {
		if r := s.run(strings.Fields(line)...); r.code != cli.ExitUsage || !strings.Contains(r.err, want) {
			t.Errorf("%s: exit %d, %q does not say %q", line, r.code, r.err, want)
		}
	}
}
