package httpapi

import (
	"bufio"
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/admission"
)

const (
	mediumBody = 20 << 10
	largeBody  = 200 << 10
	protoType  = "Content-Type: application/proto"
	publishURL = almanacv1.Events_Publish_FullMethodName
)

// slowTopic holds the publishes to the topic "slow" until `resume` is closed.
type slowTopic struct {
	almanacv1.UnimplementedEventsServer
	resume chan struct{}
}

func (s slowTopic) Publish(_ context.Context, r *almanacv1.PublishRequest) (*almanacv1.PublishResponse, error) {
	if r.Topic == "slow" {
		<-s.resume
	}
	return &almanacv1.PublishResponse{}, nil
}

func publishBody(topic string, size int) string {
	b, _ := proto.Marshal(&almanacv1.PublishRequest{
		Topic: topic, Events: []*almanacv1.NewEvent{{Payload: make([]byte, size)}},
	})
	return string(b)
}

// flooded runs a test while producers wait for a slow topic, on a server with 8 MiB for requests.
func flooded(t *testing.T, producers, size int, test func(*testing.T, *Server)) {
	synctest.Test(t, func(t *testing.T) {
		memory := &admission.MemoryLimiter{Bytes: admission.NewPool(8 << 20)}
		s := newServer(&store{}, Options{MemoryLimiter: memory, Streams: 10})
		topic := slowTopic{resume: make(chan struct{})}
		almanacv1.RegisterEventsServer(s, topic)
		almanacv1.RegisterRecordsServer(s, almanacv1.UnimplementedRecordsServer{})
		body := publishBody("slow", size)
		for range producers {
			go do(t, s, "POST", publishURL, body, protoType)
			synctest.Wait()
		}
		test(t, s)
		close(topic.resume)
		synctest.Wait()
		if used := memory.Bytes.Used() + s.writes.medium.Used() + s.writes.large.Used(); used != 0 {
			t.Errorf("%d bytes are still reserved", used)
		}
	})
}

// The bodies are malformed, so a server that decodes them reports another error.
func TestFloodIsRefusedBeforeDecoding(t *testing.T) {
	for _, size := range []int{mediumBody, largeBody} {
		flooded(t, 150, size, func(t *testing.T, s *Server) {
			body := strings.Repeat("\xff", size)
			const refusal = "writes of this size"
			do(t, s, "POST", publishURL, body, protoType).wants(t, 429, refusal)
			do(t, s, "POST", almanacv1.KV_Stream_FullMethodName, body, protoType, "Accept: "+framesType).
				wants(t, 429, refusal)
			do(t, s, "PUT", "/v1/kv/default/k", body).wants(t, 429, refusal)

			undeclared := httptest.NewRequest("PUT", "/v1/kv/default/k", io.LimitReader(zeros{}, int64(size)))
			w := httptest.NewRecorder()
			s.ServeHTTP(w, undeclared)
			answer{w.Result(), w.Body.String()}.wants(t, 429, refusal)
		})
	}
}

func TestFloodLeavesRoomForWorkersAndOtherWrites(t *testing.T) {
	for size, otherSize := range map[int]int{mediumBody: largeBody, largeBody: mediumBody} {
		flooded(t, 150, size, func(t *testing.T, s *Server) {
			do(t, s, "POST", publishURL, publishBody("calm", 200), protoType).wants(t, 200, "")
			do(t, s, "POST", publishURL, publishBody("calm", otherSize), protoType).wants(t, 200, "")
			padded := "{}" + strings.Repeat(" ", size)
			for _, method := range []string{
				almanacv1.Events_UpdateDeliveries_FullMethodName,
				almanacv1.Events_Receive_FullMethodName, almanacv1.Records_Write_FullMethodName,
				almanacv1.Records_Await_FullMethodName,
			} {
				// This error shows that the call has reached its handler.
				do(t, s, "POST", method, padded, "Content-Type: application/json").wants(t, 501, "not implemented")
			}
		})
	}
}

func TestHugeWriteRunsBesideAnotherWrite(t *testing.T) {
	const hugeBody = 1900 << 10 // almost the limit for one call
	for first, second := range map[int]int{hugeBody: largeBody, largeBody: hugeBody} {
		flooded(t, 1, first, func(t *testing.T, s *Server) {
			do(t, s, "POST", publishURL, publishBody("calm", second), protoType).wants(t, 200, "")
		})
	}
}

// Like many clients, this one reads the response only after it has sent the whole request.
func TestRefusedRequestIsCountedAndKeepsItsConnection(t *testing.T) {
	const budget = 32 << 20
	for name, exhaust := range map[string]func(*Server){
		"no memory for a call":   func(s *Server) { s.opts.MemoryLimiter.Bytes.Hold(budget) },
		"no memory for the body": func(s *Server) { s.opts.MemoryLimiter.Bytes.Hold(budget - 2*chunkBytes) },
		"too many writes":        func(s *Server) { s.writes.large.Hold(budget) },
	} {
		t.Run(name, func(t *testing.T) {
			refusals := make(chan struct{}, 10)
			s := newServer(&store{}, Options{MemoryLimiter: &admission.MemoryLimiter{
				Bytes: admission.NewPool(budget), OnReject: func() { refusals <- struct{}{} },
			}})
			exhaust(s)
			server := httptest.NewServer(s)
			defer server.Close()
			c, err := net.Dial("tcp", server.Listener.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			for range 2 {
				putOn(t, c, make([]byte, 2<<20)).wants(t, 429, "busy")
			}
			if len(refusals) != 2 {
				t.Errorf("%d refusals were counted, want 2", len(refusals))
			}
		})
	}
}

func putOn(t *testing.T, c net.Conn, value []byte) answer {
	r, _ := http.NewRequest("PUT", "http://localhost/v1/kv/default/k", bytes.NewReader(value))
	if err := r.Write(c); err != nil {
		t.Fatal(err)
	}
	response, err := http.ReadResponse(bufio.NewReader(c), r)
	if err != nil {
		t.Fatal(err)
	}
	body, err := io.ReadAll(response.Body)
	if err != nil {
		t.Fatal(err)
	}
	return answer{response, string(body)}
}
