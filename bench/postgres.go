package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/localpostgres"
)

// postgresSettings make a commit wait for the primary and one of the two standbys, which is a
// quorum. The memory and checkpoint settings are the usual ones for a write-heavy server.
var postgresSettings = []string{
	"listen_addresses=127.0.0.1", "unix_socket_directories=", "synchronous_standby_names=ANY 1 (*)",
	"shared_buffers=512MB", "max_wal_size=4GB", "checkpoint_timeout=15min", "random_page_cost=1.1",
}

// postgresCommand returns the command that runs one of PostgreSQL's programs.
func (p programs) postgresCommand(name string, args ...string) (string, []string) {
	return localpostgres.Command(filepath.Join(p.postgres, name), args...)
}

// layOutPostgres creates the data directories of a primary and two standbys.
func (c *cluster) layOutPostgres(ctx context.Context, p programs) error {
	if p.postgres == "" {
		return errors.New("PostgreSQL is not installed; on Debian, install the package postgresql")
	}
	ports, err := localcluster.FreePorts(nodes)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(c.dir, 0o755); err != nil {
		return err
	}
	data := func(i int) string { return filepath.Join(c.dir, fmt.Sprintf("node%d", i)) }
	run := func(program string, args []string) {
		if err == nil {
			_, err = output(ctx, c.dir, program, args...)
		}
	}
	if os.Geteuid() == 0 {
		run("chown", []string{"postgres", c.dir})
	}
	run(p.postgresCommand("initdb", "--username=postgres", "--auth=trust", "--locale=C", "--encoding=UTF8", data(0)))
	for i, port := range ports {
		args := []string{"-D", data(i), "-p", strconv.Itoa(port)}
		for _, setting := range postgresSettings {
			args = append(args, "-c", setting)
		}
		if i > 0 {
			// A copy of a stopped server is a valid base backup.
			run("cp", []string{"-a", data(0), data(i)})
			run("touch", []string{filepath.Join(data(i), "standby.signal")})
			args = append(args, "-c", "primary_conninfo="+c.endpoints[0])
		}
		c.endpoints = append(c.endpoints, fmt.Sprintf("postgres://postgres@127.0.0.1:%d/postgres", port))
		c.addProcess(p.postgresCommand("postgres", args...))
	}
	return err
}

// awaitPostgres waits until both standbys count toward the quorum.
func (c *cluster) awaitPostgres(ctx context.Context) error {
	return until(ctx, func(ctx context.Context) error {
		conn, err := pgx.Connect(ctx, c.endpoints[0])
		if err != nil {
			return err
		}
		defer func() { _ = conn.Close(ctx) }()
		var standbys int
		err = conn.QueryRow(ctx, "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'").Scan(&standbys)
		if err == nil && standbys != nodes-1 {
			err = fmt.Errorf("%d standbys are synchronous", standbys)
		}
		return err
	})
}

// quit stops a server without a checkpoint, and waits briefly for it to exit.
func quit(server *localcluster.Process) {
	pid := server.PID()
	if pid == 0 || syscall.Kill(pid, syscall.SIGQUIT) != nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_ = server.Stop(ctx) // the exit status does not matter
}
