//go:build e2e

package e2e

import (
	"context"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// backupService is a process of `almanac backup run`.
type backupService struct {
	localcluster.Process
	t *testing.T
}

// startBackupService runs the command of the packaged systemd unit, and waits for a backup.
func (c *cluster) startBackupService(t *testing.T, location string, flags ...string) *backupService {
	unit, err := os.ReadFile("../../../ops/package/almanac-backup.service")
	if err != nil {
		t.Fatal(err)
	}
	variables := map[string]string{"BACKUP_LOCATION": location, "BACKUP_FLAGS": strings.Join(flags, " ")}
	line := regexp.MustCompile(`ExecStart=\S+(.*)`).FindStringSubmatch(string(unit))[1]
	args := strings.Fields(os.Expand(line, func(name string) string { return variables[name] }))
	s := &backupService{t: t}
	s.LogPath = filepath.Join(t.TempDir(), "log")
	s.Command = func() (string, []string) { return binary, append(args, "--endpoints", c.Endpoints()) }
	if err := s.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(s.Kill)
	s.await("backup created", 1)
	return s
}

func (s *backupService) count(message string) int { return strings.Count(s.LogTail(1<<20), message) }

// await waits until the log contains a message n times.
func (s *backupService) await(message string, n int) {
	s.t.Helper()
	poll.Until(s.t, time.Minute, message, func(context.Context) string {
		if s.count(message) >= n {
			return ""
		}
		return "the log ends with: " + s.LogTail(1<<10)
	})
}

func (s *backupService) stop() {
	s.t.Helper()
	if err := s.Stop(poll.Context(s.t, time.Minute)); err != nil {
		s.t.Errorf("%v: %s", err, s.LogTail(1<<10))
	}
}

// The service runs with encryption, and as a user whose only permission is admin.
func TestBackupRunOutlastsOutageAndRestoresEarlierState(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	outputFile := func(args ...string) string {
		path := filepath.Join(t.TempDir(), "secret")
		if err := os.WriteFile(path, []byte(c.ok(args...)), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	c.ok("cluster", "finalize") // waits for the feature level
	c.ok("kv", "put", "state", "good")
	c.ok("topic", "create", "jobs")
	c.ok("user", "add", "backup", "admin")
	key := "--key-file=" + outputFile("backup", "key")
	token := "--token-file=" + outputFile("token", "add", "backups", "backup")
	c.ok("access", "on", token)
	dir := t.TempDir()
	c.rejects("unauthenticated", "backup", "run", dir, key)

	service := c.startBackupService(t, dir, "--every=1s", "--no-throttle", key, token)
	c.Kill(c.Nodes[0], "to make a backup fail")
	service.await("backup failed", 1)
	mistake := time.Now().Format(time.RFC3339Nano)
	created := service.count("backup created")
	c.Restart(c.Nodes[0])
	service.await("backup created", created+1)

	c.ok("access", "off", token)
	c.ok("kv", "put", "state", "bad")
	c.ok("topic", "delete", "jobs", "--yes")
	service.await("backup created", service.count("backup created")+2) // The first may have begun already.
	service.stop()
	awaitPage(t, time.Minute, "http://"+c.Nodes[0].HTTP+"/metrics", "\nalmanac_backup_interval_seconds 1\n")

	c.rejects("--before", "restore", dir, key, "--topic=jobs")
	c.ok("restore", dir, key, "--before", mistake, "--topic=jobs", "--keyspace=default=earlier")
	if got := c.ok("kv", "get", "state", "--keyspace=earlier"); !strings.Contains(got, "good") {
		t.Errorf("the restored key is %s", got)
	}
}
