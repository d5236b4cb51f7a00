package backup

import (
	"context"
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/test/fakes3"
)

func TestCreateDeletesUploadsWhenStopped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c idleCluster
		dir := t.TempDir()
		uploads := func() int {
			paths, _ := filepath.Glob(filepath.Join(dir, "chunks", "*", "*"))
			return len(paths)
		}
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		stopAfterUpload := func(
			ctx context.Context, method string, request, response any,
			conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
		) error {
			if _, ok := request.(*almanacv1.BackupsChunkRequest); ok && uploads() > 0 {
				c.stalled.Store(true)
				stop()
			}
			return c.respond(ctx, method, request, response, conn, invoke, options...)
		}
		out := &output{}
		code := execute(ctx, &cli.App{Out: out, Err: out}, stopAfterUpload, "backup", "create", dir)
		if code == 0 || ctx.Err() == nil || uploads() > 0 {
			t.Errorf("the command exits with %d, and leaves %d uploads:\n%s", code, uploads(), out)
		}
	})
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
