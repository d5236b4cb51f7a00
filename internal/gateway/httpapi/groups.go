package httpapi

import (
	"bytes"
	"net/http"
	"strconv"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

// receive serves a long poll from a member of a consumer group. It responds with due events, one
// per line. If no event arrives in time, the response body is empty.
func (x *exchange) receive(topic, group string) error {
	if err := x.allow(http.MethodGet); err != nil {
		return err
	}
	if err := x.checkPollOrigin(); err != nil {
		return err
	}
	q := &almanacv1.ReceiveRequest{Topic: topic, Group: group}
	err := x.parameters(map[string]func(string) error{
		"max": func(v string) error {
			n, err := strconv.ParseUint(v, 10, 32)
			q.Max = uint32(n)
			return err
		},
		"member": func(v string) error {
			q.Member = v
			return nil
		},
		"wait": func(v string) error {
			ms, err := parseDelay(v)
			q.WaitMs = &ms
			return err
		},
	})
	if err != nil {
		return err
	}
	release, err := x.acquireStreamSlot(almanacv1.Events_Receive_FullMethodName)
	if err != nil {
		return err
	}
	defer release()
	reply, err := x.call(almanacv1.Events_Receive_FullMethodName, q)
	if err != nil {
		return err
	}
	var lines bytes.Buffer
	for _, d := range reply.(*almanacv1.ReceiveResponse).GetEvents() {
		line, err := apimsg.JSONLine(apimsg.DeliveryJSONOf(d))
		if err != nil {
			return err
		}
		lines.Write(line)
	}
	x.w.Header().Set("Cache-Control", "no-store")
	x.respond(linesType, http.StatusOK, lines.Bytes())
	return nil
}

// statusOf converts the error of one item in a batch response to a gRPC status error.
func statusOf(e *almanacv1.Error) error {
	s := status.New(codes.Code(uint32(e.GetCode())), e.GetMessage())
	if detailed, err := s.WithDetails(e.GetDetail()); err == nil {
		s = detailed
	}
	return s.Err()
}
