package main

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// broken is a stream that reports some progress and then fails.
type broken struct {
	grpc.ClientStream
	told bool
}

func (s *broken) RecvMsg(m any) error {
	if s.told {
		return status.Error(codes.Canceled, "interrupted")
	}
	s.told = true
	switch m := m.(type) {
	case *almanacv1.EventsCancelWhereResponse:
		m.Cancelled, m.Token = 3, []byte{1}
	}
	return nil
}

// A long operation shows its progress on a terminal. If it is interrupted, it reports how much was
// done and how to resume.
func TestInterruptedCommandReportsProgress(t *testing.T) {
	s := newFakeShell(t)
	s.dial = append(s.dial, grpc.WithStreamInterceptor(func(
		ctx context.Context, d *grpc.StreamDesc, c *grpc.ClientConn, method string, call grpc.Streamer,
		o ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := call(ctx, d, c, method, o...)
		return &broken{ClientStream: stream}, err
	}), grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, c *grpc.ClientConn, call grpc.UnaryInvoker,
		o ...grpc.CallOption,
	) error {
		batch, isChange := out.(*almanacv1.JobsChangeResponse)
		if !isChange {
			return call(ctx, method, in, out, c, o...)
		}
		if len(in.(*almanacv1.JobsChangeRequest).Token) > 0 {
			return status.Error(codes.Canceled, "interrupted")
		}
		batch.Changed = 3
		batch.Token = []byte{1}
		return nil
	}))
	for _, x := range []struct{ args, done, shown string }{
		{"event cancel t --all", "cancelled 3 events\n", "3 events"},
		{"dlq redrive t --group g", "3 redriven\n", "3 redriven"},
		{"dlq purge t --group g --yes", "3 purged\n", "3 purged"},
	} {
		for _, s.terminal = range []bool{true, false} {
			r := s.run(strings.Fields(x.args)...)
			if r.code != cli.ExitError || r.out != x.done ||
				!strings.Contains(r.err, "run the command again to process the remainder") {
				t.Errorf("%s: %+v", x.args, r)
			}
			if strings.Contains(r.err, "\r"+x.shown) != s.terminal {
				t.Errorf("%s: terminal %v, it shows %q", x.args, s.terminal, r.err)
			}
		}
	}
}
