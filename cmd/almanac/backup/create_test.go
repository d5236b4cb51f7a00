package backup

import (
	"context"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/test/fakes3"
)

// interruptBackup runs a backup command, and calls interrupt after its first upload. The command
// must then end, and delete its uploads.
func interruptBackup(ctx context.Context, t *testing.T, command string, interrupt func()) (code int) {
	var c idleCluster
	dir := t.TempDir()
	uploads := func() int {
		paths, _ := filepath.Glob(filepath.Join(dir, "chunks", "*", "*"))
		return len(paths)
	}
	interruptAfterUpload := func(
		ctx context.Context, method string, request, response any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if _, ok := request.(*almanacv1.BackupsChunkRequest); ok && uploads() > 0 {
			c.stalled.Store(true)
			interrupt()
		}
		return c.respond(ctx, method, request, response, conn, invoke, options...)
	}
	out := &output{}
	code = execute(ctx, &cli.App{Out: out, Err: out}, interruptAfterUpload, "backup", command, dir)
	if !c.stalled.Load() || uploads() > 0 {
		t.Errorf("backup %s exits with %d, and leaves %d uploads:\n%s", command, code, uploads(), out)
	}
	return code
}

func TestCreateDeletesUploadsWhenStopped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		if interruptBackup(ctx, t, "create", stop) == 0 {
			t.Error("the command has succeeded")
		}
	})
}

func TestBackupDeletesUploadsWhenTerminalCloses(t *testing.T) {
	if signal.Ignored(syscall.SIGHUP) {
		t.Skip("the commands ignore a hangup under nohup")
	}
	self, err := os.FindProcess(os.Getpid())
	if err != nil {
		t.Fatal(err)
	}
	for _, command := range []string{"create", "run"} {
		interruptBackup(t.Context(), t, command, func() {
			if err := self.Signal(syscall.SIGHUP); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestCreateReportsUploadsThatItCannotDelete(t *testing.T) {
	fakes3.New(t).Intercept(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodDelete {
			fakes3.Reject(w, http.StatusForbidden, "AccessDenied")
		} else if strings.Contains(r.URL.Path, "/drafts/") {
			fakes3.Reject(w, http.StatusInsufficientStorage, "XMinioStorageFull")
		}
	})
	var c idleCluster
	out := c.run(t, cli.ExitError, "backup", "create", "s3://"+fakes3.Bucket)
	out.wantCount(t, "cannot delete the uploads", 1)
	out.wantCount(t, "error: no space left", 1)
}
