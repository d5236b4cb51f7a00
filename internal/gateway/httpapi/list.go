package httpapi

import (
	"bytes"
	"encoding/json"
	"strconv"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/printable"
)

// list responds with the keys of a keyspace, one JSON object per line. It reads all keys at the
// same revision.
func (x *exchange) list(keyspace string) error {
	q, limit, sent := &almanacv1.ScanRequest{Keyspace: keyspace}, uint64(0), uint64(0)
	err := x.parameters(map[string]func(string) error{
		"prefix": func(v string) error {
			q.Start, q.End = []byte(v), base.PrefixEnd([]byte(v))
			return nil
		},
		"limit": func(v string) (err error) {
			limit, err = strconv.ParseUint(v, 10, 64)
			return err
		},
	})
	if err != nil {
		return err
	}
	return x.stream(almanacv1.KV_Scan_FullMethodName, copyRequest(q), func(m proto.Message) error {
		part := m.(*almanacv1.ScanResponse)
		if !x.bodyStarted {
			x.setRevision(part.GetRevision())
			x.w.Header().Set("Content-Type", linesType)
		}
		var lines bytes.Buffer
		to := json.NewEncoder(&lines)
		to.SetEscapeHTML(false)
		for _, kv := range part.GetKvs() {
			if err := to.Encode(keyOf(kv)); err != nil {
				return err
			}
			if sent++; sent == limit {
				_, _ = x.Write(printable.JSON(lines.Bytes())) // fails only if the client has disconnected
				return errLimitReached
			}
		}
		_, err := x.Write(printable.JSON(lines.Bytes()))
		return err
	})
}

// key is the JSON form of a key and its value. The command-line tool uses the same format. Bytes
// that are not valid UTF-8 are encoded in base64. Each revision appears both as a number and as a
// string, because many JSON parsers round large integers.
type key struct {
	Key               string  `json:"key,omitempty"`
	KeyBase64         []byte  `json:"key_base64,omitempty"`
	Value             *string `json:"value,omitempty"`
	ValueBase64       []byte  `json:"value_base64,omitempty"`
	CreateRevision    uint64  `json:"create_revision"`
	CreateRevisionStr uint64  `json:"create_revision_str,string"`
	ModRevision       uint64  `json:"mod_revision"`
	ModRevisionStr    uint64  `json:"mod_revision_str,string"`
	Version           int64   `json:"version"`
}

func keyOf(kv *almanacv1.KeyValue) *key {
	k := &key{
		CreateRevision: kv.GetCreateRevision(), CreateRevisionStr: kv.GetCreateRevision(),
		ModRevision: kv.GetModRevision(), ModRevisionStr: kv.GetModRevision(), Version: kv.GetVersion(),
	}
	if utf8.Valid(kv.GetKey()) {
		k.Key = string(kv.GetKey())
	} else {
		k.KeyBase64 = kv.GetKey()
	}
	if value := string(kv.GetValue()); utf8.ValidString(value) {
		k.Value = &value
	} else {
		k.ValueBase64 = kv.GetValue()
	}
	return k
}
