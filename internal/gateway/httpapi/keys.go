package httpapi

import (
	"errors"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// keysPath is the prefix of key paths, which have the form /v1/kv/KEYSPACE/KEY. A path without a
// key lists keys.
const keysPath = "/v1/kv/"

// keys serves a request for one key or for a list of keys.
func (x *exchange) keys() error {
	escaped, rest, ok := strings.Cut(strings.TrimPrefix(x.r.URL.EscapedPath(), keysPath), "/")
	keyspace, err := url.PathUnescape(escaped)
	key, badKey := url.PathUnescape(rest)
	switch {
	case !ok || keyspace == "" || err != nil || badKey != nil:
		return httpError{http.StatusNotFound,
			fault.New(fault.Invalid, "the path %q does not specify a valid keyspace and key", x.r.URL.Path).
				WithRemedy("use a path like %sdefault/KEY, or %sdefault/ to list keys", keysPath, keysPath)}
	case key == "":
		if err := x.allow(http.MethodGet, http.MethodHead); err != nil {
			return err
		}
		return x.list(keyspace)
	}
	if err := x.allow(http.MethodGet, http.MethodHead, http.MethodPut, http.MethodDelete); err != nil {
		return err
	}
	switch x.r.Method {
	case http.MethodPut:
		return x.put(keyspace, []byte(key))
	case http.MethodDelete:
		return x.delete(keyspace, []byte(key))
	}
	return x.get(keyspace, []byte(key))
}

func (x *exchange) get(keyspace string, key []byte) error {
	if x.r.URL.Query().Has("history") {
		return x.history(keyspace, key)
	}
	q := &almanacv1.GetRequest{Keyspace: keyspace, Key: key, Explain: true}
	err := x.parameters(map[string]func(string) error{
		"consistency": func(v string) error { return parseConsistency(q, v) },
		"from": func(v string) (err error) {
			q.FromNodeId, err = strconv.ParseUint(v, 10, 64)
			return err
		},
	})
	if err != nil {
		return err
	}
	reply, err := x.call(almanacv1.KV_Get_FullMethodName, q)
	if err != nil {
		return err
	}
	kv, info := reply.(*almanacv1.GetResponse).GetKv(), reply.(*almanacv1.GetResponse).GetInfo()
	if info != nil {
		x.w.Header().Set("Almanac-Node", strconv.FormatUint(info.GetNodeId(), 10))
		x.w.Header().Set("Almanac-Path", strings.ToLower(strings.TrimPrefix(info.GetPath().String(), "READ_PATH_")))
	}
	if kv == nil {
		return fault.New(fault.NotFound, "the key does not exist").WithRemedy("list keys with %s%s/?prefix=",
			keysPath, url.PathEscape(keyspace))
	}
	x.setRevision(kv.GetModRevision())
	x.respond("application/octet-stream", http.StatusOK, kv.GetValue())
	return nil
}

// parseConsistency parses the value of the consistency parameter into q.
func parseConsistency(q *almanacv1.GetRequest, v string) (err error) {
	name, operand, _ := strings.Cut(v, "=")
	switch name {
	case "linearizable":
		q.Consistency = almanacv1.Consistency_CONSISTENCY_LINEARIZABLE
	case "local":
		q.Consistency = almanacv1.Consistency_CONSISTENCY_LOCAL
	case "at":
		q.Consistency = almanacv1.Consistency_CONSISTENCY_AT
		q.Revision, err = strconv.ParseUint(operand, 10, 64)
	case "bounded":
		q.Consistency = almanacv1.Consistency_CONSISTENCY_BOUNDED
		q.MaxStalenessMs, err = parseDelay(operand)
	case "versions":
		q.Consistency = almanacv1.Consistency_CONSISTENCY_VERSIONS
		var n uint64
		n, err = strconv.ParseUint(operand, 10, 32)
		q.MaxVersionsBehind = uint32(n)
	default:
		err = strconv.ErrSyntax
	}
	return err
}

func (x *exchange) put(keyspace string, key []byte) error {
	q := &almanacv1.PutRequest{Keyspace: keyspace, Key: key}
	err := x.parameters(map[string]func(string) error{
		"if_absent": func(v string) (err error) {
			q.IfAbsent, err = strconv.ParseBool(v)
			return err
		},
		"if_revision": func(v string) (err error) {
			q.IfRevision, err = strconv.ParseUint(v, 10, 64)
			q.IfAbsent = q.IfAbsent || q.IfRevision == 0 // revision 0 means that the key must not exist
			return err
		},
	})
	if err != nil {
		return err
	}
	if q.Value, err = x.content("value", x.opts.RequestBytes); err != nil {
		return err
	}
	reply, err := x.call(almanacv1.KV_Put_FullMethodName, q)
	if err != nil {
		return err
	}
	return x.respondToWrite(reply.(*almanacv1.PutResponse).GetRevision())
}

func (x *exchange) delete(keyspace string, key []byte) error {
	q := &almanacv1.TxnRequest{Keyspace: keyspace, Then: []*almanacv1.Op{
		{Op: &almanacv1.Op_Delete{Delete: &almanacv1.DeleteRequest{Key: key}}},
	}}
	err := x.parameters(map[string]func(string) error{"if_revision": func(v string) error {
		revision, err := strconv.ParseUint(v, 10, 63)
		q.Compares = []*almanacv1.Compare{
			{Key: key, Target: almanacv1.Compare_TARGET_MOD_REVISION, Number: int64(revision)},
		}
		return err
	}})
	if err != nil {
		return err
	}
	reply, err := x.call(almanacv1.KV_Txn_FullMethodName, q)
	if err != nil {
		return err
	}
	txn := reply.(*almanacv1.TxnResponse)
	if !txn.GetSucceeded() {
		return fault.New(fault.CompareFailed, "the key's revision is not %d",
			q.Compares[0].Number).WithRemedy(
			"read the key again, and retry with its current revision if you still want to delete it")
	}
	return x.respondToWrite(txn.GetRevision())
}

// respondToWrite sends the response to a successful write.
func (x *exchange) respondToWrite(revision uint64) error {
	x.setRevision(revision)
	x.w.WriteHeader(http.StatusNoContent)
	return nil
}

func (x *exchange) setRevision(r uint64) {
	x.w.Header().Set("Almanac-Revision", strconv.FormatUint(r, 10))
}

// copyRequest returns a function that populates a request message from q. The copy is shallow, so
// it shares keys and values with q.
func copyRequest(q proto.Message) func(proto.Message) error {
	return func(to proto.Message) error {
		m := to.ProtoReflect()
		q.ProtoReflect().Range(func(f protoreflect.FieldDescriptor, v protoreflect.Value) bool {
			m.Set(f, v)
			return true
		})
		return nil
	}
}

// parameters parses the URL's query parameters. The argument `read` has one entry per allowed
// parameter: the key is the parameter's name, and the value is its parser.
func (x *exchange) parameters(read map[string]func(string) error) error {
	given, err := url.ParseQuery(x.r.URL.RawQuery)
	if err != nil {
		return fault.Wrap(fault.Invalid, err, "cannot parse the query parameters").
			WithRemedy("write them like ?name=value&name=value, percent-encoded")
	}
	for _, name := range slices.Sorted(maps.Keys(given)) {
		set, ok := read[name]
		switch {
		case len(read) == 0:
			return fault.New(fault.Invalid, "unknown parameter %q for this request", name).
				WithRemedy("remove it; this request takes no parameters")
		case !ok:
			return fault.New(fault.Invalid, "unknown parameter %q for this request", name).
				WithRemedy("use %s", strings.Join(slices.Sorted(maps.Keys(read)), ", "))
		case len(given[name]) > 1:
			return fault.New(fault.Invalid, "the parameter %s is given %d times",
				name, len(given[name])).WithRemedy("specify it only once")
		}
		var explained *fault.Error
		if err := set(given[name][0]); errors.As(err, &explained) {
			return err
		} else if err != nil {
			return invalidValueError("parameter "+name, given[name][0], name)
		}
	}
	return nil
}

// invalidValueError returns the error for a query parameter or header whose value cannot be parsed.
// The error message refers to it as `what`. The suggested fix comes from remedies[parameter].
func invalidValueError(what, value, parameter string) error {
	return fault.New(fault.Invalid, "the %s has the invalid value %q", what, value).WithRemedy("%s",
		remedies[parameter])
}

// remedies describes the valid values of each query parameter.
var remedies = map[string]string{
	"consistency": "use linearizable, at=REVISION, bounded=AGE (as in bounded=5s), versions=N or local",
	"from":        "use a node ID, or 0 for any node",
	"history":     "use the number of versions to list, from 1 to 1000",
	"before":      "use a revision; only versions older than it are listed",
	"if_absent":   "use true or false",
	"if_revision": "use the revision of the key's last write, or 0 if the key must not exist",
	"limit":       "use a number, or 0 for all keys",
	"after":       "use the id field of an event that you received from this path",
	"count":       "use a number of events, or 0 for no limit",
	"max":         "use a number of events, up to 1000",
	"wait":        "use a duration such as 20s, up to 1m",
	"in":          "use a delay such as 90s, 2h or 3d",
	"id":          "use UTF-8",
	"id_prefix":   "use UTF-8",
	"replace":     "use true or false",
}
