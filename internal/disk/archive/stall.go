package archive

import (
	"context"
	"errors"
	"io"
	"net/http"
	"time"
)

// stallTimeout is how long an S3 request may transfer no data before it is aborted. There is no
// deadline for the whole request, because that would break large transfers on slow links.
const stallTimeout = time.Minute

var errStalled = errors.New("the connection to the S3 server transferred no data for a minute")

// stallDetector is an HTTP transport that aborts a request with errStalled if no data is
// transferred for stallTimeout. It monitors the upload, the wait for the response, and the
// download.
type stallDetector struct{ next http.RoundTripper }

// RoundTrip implements http.RoundTripper.
func (d stallDetector) RoundTrip(request *http.Request) (*http.Response, error) {
	ctx, cancel := context.WithCancelCause(request.Context())
	timer := time.AfterFunc(stallTimeout, func() { cancel(errStalled) })
	finish := func() {
		timer.Stop()
		cancel(nil)
	}
	request = request.WithContext(ctx)
	if request.Body != nil && request.Body != http.NoBody {
		request.Body = &watchedBody{request.Body, timer, func() {}}
	}
	response, err := d.next.RoundTrip(request)
	if err != nil {
		finish()
		return nil, err
	}
	timer.Reset(stallTimeout)
	response.Body = &watchedBody{response.Body, timer, finish}
	return response, nil
}

// watchedBody resets the stall timer whenever data is read from the body.
type watchedBody struct {
	body    io.ReadCloser
	timer   *time.Timer
	onClose func()
}

// Read implements io.Reader.
func (b *watchedBody) Read(p []byte) (int, error) {
	n, err := b.body.Read(p)
	if n > 0 {
		b.timer.Reset(stallTimeout)
	}
	return n, err
}

// Close implements io.Closer.
func (b *watchedBody) Close() error {
	defer b.onClose()
	return b.body.Close()
}
