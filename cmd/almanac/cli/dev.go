package cli

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// DevNow returns the time of a development node. It fails on an ordinary node.
func (a *App) DevNow(ctx context.Context, c *client.Client) (time.Time, error) {
	ctx, cancel := a.ExtendTimeout(ctx, 0)
	defer cancel()
	r, err := almanacv1.NewDevClient(c.Conn()).Now(ctx, &almanacv1.DevNowRequest{})
	return time.UnixMilli(r.GetNowMs()), devError(err)
}

// advanceTimeout is how long the longest advance may take, in addition to the request timeout.
const advanceTimeout = 10 * time.Minute

// DevAdvance advances the time of a development node. It never retries, because that could advance
// twice.
func (a *App) DevAdvance(ctx context.Context, c *client.Client, to *almanacv1.DevAdvanceRequest) (time.Time, error) {
	ctx, cancel := a.ExtendTimeout(ctx, advanceTimeout)
	defer cancel()
	r, err := almanacv1.NewDevClient(c.Conn()).Advance(ctx, to)
	return time.UnixMilli(r.GetNowMs()), devError(err)
}

func devError(err error) error {
	if status.Code(err) == codes.Unimplemented && len(status.Convert(err).Details()) == 0 {
		return &client.Error{
			Reason:  client.ReasonUnimplemented,
			Message: "this is an ordinary node, whose time cannot be changed",
			Remedy:  "start a development node with `almanac dev`",
		}
	}
	return CallError(err, "check the time with `almanac dev now`")
}

// CallError converts the error of a call on [client.Client.Conn], which may be nil. The remedy
// applies if the node has not responded.
func CallError(err error, remedy string) error {
	if _, converted := errors.AsType[*client.Error](err); converted || err == nil {
		return err
	}
	s := status.Convert(err)
	for _, d := range s.Details() {
		if d, ok := d.(*almanacv1.ErrorDetail); ok {
			return &client.Error{Reason: client.Reason(d.GetReason()), Message: s.Message(), Remedy: d.GetRemedy()}
		}
	}
	e := &client.Error{Reason: client.ReasonUnavailable, Message: s.Message(), Remedy: remedy}
	switch s.Code() {
	case codes.DeadlineExceeded:
		e.Reason = client.ReasonDeadline
	case codes.Canceled:
		e.Reason = client.ReasonCancelled
	}
	return e
}
