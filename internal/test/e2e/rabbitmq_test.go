//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// startGroup starts a program in its own process group, which ends with the test.
func startGroup(t *testing.T, cmd *exec.Cmd) {
	t.Helper()
	cmd.SysProcAttr = localcluster.Attributes()
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL)
		_ = cmd.Wait()
	})
}

// startRabbitMQ starts a broker that listens only on loopback and discovers its peers through etcd's
// API. It returns a function that waits for a text in the broker's log.
func startRabbitMQ(t *testing.T, program, name, endpoint string, epmdPort, port int) (awaitLog func(text string)) {
	dir := t.TempDir()
	for file, content := range map[string]string{
		"plugins": "[rabbitmq_peer_discovery_etcd].",
		"rabbitmq.conf": "listeners.tcp = none\nlog.console = true\nlog.file = false\n" +
			"cluster_formation.peer_discovery_backend = etcd\ncluster_formation.etcd.endpoints.1 = " + endpoint + "\n",
	} {
		if err := os.WriteFile(filepath.Join(dir, file), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	log, err := os.Create(filepath.Join(dir, "output"))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	cmd := exec.Command(program)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.Env = []string{
		"PATH=" + os.Getenv("PATH"), "HOME=" + dir, "LANG=C.UTF-8",
		"ERL_EPMD_ADDRESS=127.0.0.1", fmt.Sprint("ERL_EPMD_PORT=", epmdPort),
		"ERL_FLAGS=-setcookie test -kernel inet_dist_use_interface {127,0,0,1}",
		"RABBITMQ_NODENAME=" + name + "@localhost", fmt.Sprint("RABBITMQ_DIST_PORT=", port),
		"RABBITMQ_CONF_ENV_FILE=" + os.DevNull, "RABBITMQ_CONFIG_FILE=" + filepath.Join(dir, "rabbitmq.conf"),
		"RABBITMQ_ENABLED_PLUGINS_FILE=" + filepath.Join(dir, "plugins"),
		"RABBITMQ_MNESIA_BASE=" + dir, "RABBITMQ_LOG_BASE=" + dir,
	}
	startGroup(t, cmd)
	return func(text string) {
		t.Helper()
		var content []byte
		poll.Until(t, time.Minute, name+" to log "+text, func(context.Context) bool {
			content, _ = os.ReadFile(log.Name())
			return !strings.Contains(string(content), text) && !strings.Contains(string(content), "BOOT FAILED")
		})
		if !strings.Contains(string(content), text) {
			t.Fatalf("%s has failed:\n%s", name, content)
		}
	}
}

// RabbitMQ's peer discovery holds a lock of the Lock service while a broker looks for its peers.
func TestRabbitMQFormsAClusterThroughAlmanac(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	program := tier.Program(t, "ALMANAC_RABBITMQ", "it is /usr/lib/rabbitmq/bin/rabbitmq-server in Debian")
	c := start(t, 1)
	ports, err := localcluster.FreePorts(3)
	if err != nil {
		t.Fatal(err)
	}
	startGroup(t, exec.Command("epmd", "-address", "127.0.0.1", "-port", fmt.Sprint(ports[0])))
	first := startRabbitMQ(t, program, "first", c.Endpoints(), ports[0], ports[1])
	first("Server startup complete")
	second := startRabbitMQ(t, program, "second", c.Endpoints(), ports[0], ports[2])
	second("Server startup complete")
	first("rabbit on node second@localhost up")

	etcd, ctx := etcdClient(t, c.Endpoints()), poll.Context(t, time.Minute)
	for prefix, want := range map[string]int64{"/rabbitmq/discovery/": 2, "/rabbitmq/locks/": 0} {
		if r, err := etcd.Get(ctx, prefix, clientv3.WithPrefix()); err != nil || r.Count != want {
			t.Errorf("the keys under %s: %v, %v", prefix, r, err)
		}
	}
}
