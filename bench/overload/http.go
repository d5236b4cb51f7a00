package main

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"net/http"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
)

const (
	protoType = "application/proto"
	jsonType  = "application/json"
)

// httpClient calls the HTTP API as the TypeScript and Python clients do. One machine could not run
// enough of those to overload a node.
type httpClient struct {
	address   string
	transport *http.Transport
	refused   atomic.Int64 // the attempts that were refused, timed out or lost their connection
}

func newHTTPClient(address string) *httpClient {
	return &httpClient{address: address, transport: &http.Transport{MaxIdleConnsPerHost: math.MaxInt}}
}

// backOff counts a failed attempt, and waits as long as the clients do.
func (c *httpClient) backOff(ctx context.Context, earlierFailures int) {
	c.refused.Add(1)
	limit := min(10*time.Millisecond<<min(earlierFailures, 7), time.Second)
	sleep(ctx, limit/2+rand.N(limit/2))
}

func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

// post repeats a request until the node serves it, and returns the response.
func (c *httpClient) post(ctx context.Context, method, contentType string, body []byte) ([]byte, error) {
	for failures := 0; ctx.Err() == nil; failures++ {
		status, response, err := c.attempt(ctx, method, contentType, body)
		switch {
		case ctx.Err() != nil:
		case err != nil, status == http.StatusTooManyRequests, status >= http.StatusInternalServerError:
			c.backOff(ctx, failures)
		case status == http.StatusOK:
			return response, nil
		default:
			return nil, fmt.Errorf("%s failed with the status %d: %s", method, status, response)
		}
	}
	return nil, ctx.Err()
}

func (c *httpClient) attempt(ctx context.Context, method, contentType string, body []byte) (int, []byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+c.address+method, bytes.NewReader(body))
	if err != nil {
		return 0, nil, err
	}
	request.Header.Set("Content-Type", contentType)
	request.Header.Set("Connect-Timeout-Ms", "9500")
	response, err := c.transport.RoundTrip(request)
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	buffer := bytes.NewBuffer(make([]byte, 0, response.ContentLength+bytes.MinRead))
	_, err = io.Copy(buffer, response.Body)
	return response.StatusCode, buffer.Bytes(), err
}

// call is like post, but encodes the request and decodes the response.
func (c *httpClient) call(ctx context.Context, method string, request, response proto.Message) error {
	body, err := proto.Marshal(request)
	if err != nil {
		return err
	}
	body, err = c.post(ctx, method, protoType, body)
	if err != nil {
		return err
	}
	return proto.Unmarshal(body, response)
}
