package httpapi

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
)

// clients/writing-a-client.md describes these headers.
const (
	clusterHeader  = "Almanac-Cluster"
	discoverHeader = "Almanac-Discover"
	nodesHeader    = "Almanac-Nodes"
)

// maxListedNodes keeps nodesHeader within the 4 KiB that nginx allows for a response's headers.
const maxListedNodes = 16

// Discoverable is a Server that tells clients which cluster they have reached, and where its other
// nodes are.
type Discoverable struct {
	*Server
	ClusterID string
	// Members returns the cluster's nodes in the order of their IDs.
	Members func() []base.NodeDescriptor
}

// ServeHTTP rejects a request for another cluster, and serves any other.
func (d *Discoverable) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if wanted := r.Header.Get(clusterHeader); wanted != "" && wanted != d.ClusterID && !d.rejectsOrigin(r) {
		rejectMisdirected(w, d.ClusterID, wanted)
		return
	}
	if r.Header.Get(discoverHeader) != "" && !d.rejectsOrigin(r) {
		w.Header().Set(clusterHeader, d.ClusterID)
		if d.opts.Admitted != nil && d.opts.Admitted(auth.WithHeader(r.Context(), r.Header)) {
			w.Header().Set(nodesHeader, d.addresses())
		}
	}
	d.Server.ServeHTTP(w, r)
}

// rejectsOrigin reports whether the server will reject a request as that of a foreign web page,
// which must learn nothing about the cluster.
func (d *Discoverable) rejectsOrigin(r *http.Request) bool {
	r = r.WithContext(auth.WithHeader(r.Context(), r.Header))
	x := &exchange{Server: d.Server, r: r, public: r.URL.Path == loginPath}
	return x.checkOriginAndHost() != nil
}

// addresses lists the newest nodes first, because those will probably outlast the others.
func (d *Discoverable) addresses() string {
	var list []string
	for _, n := range slices.Backward(d.Members()) {
		if n.HTTP != "" && len(list) < maxListedNodes {
			list = append(list, n.HTTP)
		}
	}
	return strings.Join(list, ",")
}

func rejectMisdirected(w http.ResponseWriter, own, wanted string) {
	w.Header().Set(clusterHeader, own)
	w.Header().Set("Content-Type", "application/json")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.WriteHeader(http.StatusMisdirectedRequest)
	_ = json.NewEncoder(w).Encode(errorFields{ // It fails only if the client has gone.
		Error:  fmt.Sprintf("the request is for cluster %.64q, but this node belongs to cluster %s", wanted, own),
		Reason: fault.WrongCluster.String(),
		Remedy: "check the client's endpoints with `almanac cluster status`",
	})
}
