package archive

import (
	"net/http"
	"sync/atomic"
)

// versionDetector is an HTTP transport that notices when a bucket with versioning answers a delete
// with a delete marker. Asking for the bucket's settings would need a further permission.
type versionDetector struct {
	next      http.RoundTripper
	versioned *atomic.Bool
}

// RoundTrip implements http.RoundTripper.
func (d versionDetector) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := d.next.RoundTrip(request)
	if err == nil && request.Method == http.MethodDelete && response.Header.Get("X-Amz-Delete-Marker") == "true" {
		d.versioned.Store(true)
	}
	return response, err
}
