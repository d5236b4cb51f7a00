package httpapi

import (
	"bytes"
	"encoding/json"
	"net/http"
	"strconv"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// history responds with the versions of a key, one per line, newest first.
func (x *exchange) history(keyspace string, name []byte) error {
	q := &almanacv1.HistoryRequest{Keyspace: keyspace, Key: name}
	err := x.parameters(map[string]func(string) error{
		"history": func(v string) error {
			n, err := strconv.ParseUint(v, 10, 32)
			if q.Limit = uint32(n); err == nil && n == 0 {
				err = strconv.ErrRange
			}
			return err
		},
		"before": func(v string) (err error) {
			q.BeforeRevision, err = strconv.ParseUint(v, 10, 64)
			return err
		},
	})
	if err != nil {
		return err
	}
	reply, err := x.call(almanacv1.KV_History_FullMethodName, q)
	if err != nil {
		return err
	}
	var lines bytes.Buffer
	to := json.NewEncoder(&lines)
	to.SetEscapeHTML(false)
	for _, v := range reply.(*almanacv1.HistoryResponse).GetVersions() {
		line := version{WrittenMS: v.GetWrittenMs(), Deleted: v.GetDeleted()}
		if line.Deleted {
			line.key = &key{ModRevision: v.GetRevision(), ModRevisionStr: v.GetRevision()}
		} else {
			line.key = keyOf(v.GetKv())
		}
		if err := to.Encode(line); err != nil {
			return err
		}
	}
	x.respond(linesType, http.StatusOK, lines.Bytes())
	return nil
}

// version is the JSON form of one version of a key: a put or a deletion.
type version struct {
	WrittenMS int64 `json:"written_ms"`
	Deleted   bool  `json:"deleted"`
	*key
}
