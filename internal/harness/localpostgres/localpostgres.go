// Package localpostgres runs PostgreSQL and PgBouncer on the loopback address, for tests and
// benchmarks. The programs must be installed.
package localpostgres

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

const processTimeout = time.Minute

// Find returns the directory of PostgreSQL's server programs, or "" if it is not installed.
func Find() string {
	if path, err := exec.LookPath("initdb"); err == nil {
		return filepath.Dir(path)
	}
	debian, _ := filepath.Glob("/usr/lib/postgresql/*/bin") // the pattern is valid
	if len(debian) == 0 {
		return ""
	}
	return debian[len(debian)-1]
}

// Command returns the command that runs a server program. These programs refuse to run as root, so
// root runs them as the user postgres.
func Command(program string, args ...string) (string, []string) {
	if os.Geteuid() != 0 {
		return program, args
	}
	return "setpriv", slices.Concat(
		[]string{"--reuid=postgres", "--regid=postgres", "--clear-groups", "--pdeathsig=keep", program}, args)
}

// Server is PostgreSQL or PgBouncer, with a temporary directory. It checks no passwords.
type Server struct {
	Port    int
	dir     string
	process localcluster.Process
}

// Start starts a new PostgreSQL server, whose superuser is postgres. A setting is NAME=VALUE.
func Start(ctx context.Context, settings ...string) (*Server, error) {
	programs := Find()
	if programs == "" {
		return nil, errors.New("PostgreSQL is not installed; on Debian, install the package postgresql")
	}
	return start(ctx, func(s *Server) error {
		data := filepath.Join(s.dir, "data")
		args := []string{"-D", data, "-h", "127.0.0.1", "-p", strconv.Itoa(s.Port), "-k", ""}
		for _, setting := range settings {
			args = append(args, "-c", setting)
		}
		s.process.Command = func() (string, []string) { return Command(filepath.Join(programs, "postgres"), args...) }
		return s.run(Command(filepath.Join(programs, "initdb"),
			"--username=postgres", "--auth=trust", "--locale=C", "--encoding=UTF8", "--no-sync", data))
	})
}

const bouncerConfig = `[databases]
* = host=127.0.0.1 port=%d user=%s
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = %d
unix_socket_dir =
auth_type = any
admin_users = postgres
pool_mode = transaction
server_round_robin = 1
server_login_retry = 1
`

// StartBouncer starts PgBouncer in transaction mode. It connects to s as the given user.
func (s *Server) StartBouncer(ctx context.Context, user string) (*Server, error) {
	return start(ctx, func(bouncer *Server) error {
		config := filepath.Join(bouncer.dir, "pgbouncer.ini")
		bouncer.process.Command = func() (string, []string) { return Command("pgbouncer", config) }
		return os.WriteFile(config, fmt.Appendf(nil, bouncerConfig, s.Port, user, bouncer.Port), 0o644)
	})
}

func start(ctx context.Context, prepare func(*Server) error) (_ *Server, err error) {
	ports, err := localcluster.FreePorts(1)
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("", "almanac-postgres")
	if err != nil {
		return nil, err
	}
	s := &Server{Port: ports[0], dir: dir}
	s.process.LogPath = filepath.Join(dir, "log")
	defer func() {
		if err != nil {
			s.Close()
		}
	}()
	if os.Geteuid() == 0 {
		if err := s.run("chown", []string{"postgres", dir}); err != nil {
			return nil, err
		}
	}
	if err := prepare(s); err != nil {
		return nil, err
	}
	return s, s.Restart(ctx)
}

func (s *Server) run(program string, args []string) error {
	cmd := exec.Command(program, args...)
	cmd.Dir = s.dir
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%v: %w: %s", cmd, err, out)
	}
	return nil
}

// URL returns the address of one of the server's databases.
func (s *Server) URL(user, database string) string {
	return fmt.Sprintf("postgres://%s@127.0.0.1:%d/%s?sslmode=disable", user, s.Port, database)
}

// Restart starts the server if it is down, and waits until it accepts connections.
func (s *Server) Restart(ctx context.Context) error {
	if err := s.process.Start(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, processTimeout)
	defer cancel()
	return localcluster.Until(ctx, "the database accepts connections", func() (bool, error) {
		if !s.process.Running() {
			return false, fmt.Errorf("the server has exited: %s", s.process.LogTail(2000))
		}
		conn, err := pgx.Connect(ctx, s.URL("postgres", "postgres"))
		if err != nil {
			return false, nil
		}
		return true, conn.Close(ctx)
	})
}

// Crash stops the server at once. PostgreSQL loses the part of its log that is still in memory.
func (s *Server) Crash() {
	pid := s.process.PID()
	if pid == 0 {
		return
	}
	if process, err := os.FindProcess(pid); err == nil {
		_ = process.Signal(syscall.SIGQUIT) // it may just have exited
	}
	ctx, cancel := context.WithTimeout(context.Background(), processTimeout)
	defer cancel()
	_ = s.process.Stop(ctx) // the exit status does not matter
}

// Close stops the server, and deletes its data.
func (s *Server) Close() {
	s.Crash()
	_ = os.RemoveAll(s.dir) // the directory is temporary
}
