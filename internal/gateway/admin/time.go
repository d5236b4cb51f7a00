package admin

import (
	"net/http"
	"strconv"
)

// timeHeader reports the cluster's time in ms since 1970, which clients need for request IDs.
const timeHeader = "Almanac-Time"

// withTime adds timeHeader to every response of `next`, unless this node does not know the time.
func (s *Server) withTime(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		timed := &timedResponse{ResponseWriter: w, server: s}
		next.ServeHTTP(timed, r)
		timed.stamp()
	})
}

// timedResponse reads the time when the response begins. The time at which the request arrived
// would be stale after a long poll, or after a call that advances the time of a development node.
type timedResponse struct {
	http.ResponseWriter
	server  *Server
	stamped bool
}

func (w *timedResponse) stamp() {
	if w.stamped {
		return
	}
	w.stamped = true
	if m := w.server.joined(); m != nil {
		if ms := m.OracleTime(); ms != 0 {
			w.Header().Set(timeHeader, strconv.FormatInt(ms, 10))
		}
	}
}

// WriteHeader implements http.ResponseWriter.
func (w *timedResponse) WriteHeader(status int) {
	w.stamp()
	w.ResponseWriter.WriteHeader(status)
}

// Write implements http.ResponseWriter.
func (w *timedResponse) Write(b []byte) (int, error) {
	w.stamp()
	return w.ResponseWriter.Write(b)
}

// FlushError is the method that http.ResponseController.Flush calls.
func (w *timedResponse) FlushError() error {
	w.stamp()
	return http.NewResponseController(w.ResponseWriter).Flush()
}

// Unwrap lets http.ResponseController set the connection's deadlines.
func (w *timedResponse) Unwrap() http.ResponseWriter { return w.ResponseWriter }
