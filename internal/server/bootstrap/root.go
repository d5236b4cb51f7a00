package bootstrap

import (
	"bytes"
	"maps"
	"slices"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// rootFormat is the format version of the saved credentials of the user root. It is stored on disk
// and must never decrease.
const rootFormat = 1

// SaveRoot persists the credentials of the user root, so that a restarted node can authenticate
// root without a quorum. It skips the write if the credentials are unchanged.
func (s *Self) SaveRoot(b *rbac.Snapshot) error {
	record := encodeRoot(b.RootOnly())
	if saved, _, _ := s.dir.Root(); bytes.Equal(saved, record) {
		return nil
	}
	return s.dir.SaveRoot(record)
}

// SavedRoot returns the records that SaveRoot persisted, or nil if there are none.
func (s *Self) SavedRoot() (*rbac.Snapshot, error) {
	record, ok, err := s.dir.Root()
	if err != nil || !ok {
		return nil, err
	}
	return decodeRoot(record)
}

func encodeRoot(b *rbac.Snapshot) []byte {
	root := b.Users[rbac.Root]
	// Every access control change has a sequence number. A login token records the number that was
	// current at login. Root's tokens are valid if their number is at least root.Since.
	//
	// Save root.Since in place of the current number. The saved record then stays the same when
	// other users change.
	rules := rbac.Rules{On: true, Changes: root.Since, Secrets: b.Rules.Secrets}
	record := rbac.AppendRules([]byte{rootFormat}, &rules)
	record = codec.AppendList(record, slices.Sorted(maps.Keys(b.Tokens)), func(record []byte, name *string) []byte {
		return rbac.AppendToken(record, b.Tokens[*name])
	})
	// Encode the user last, because its encoding ends with optional fields.
	return rbac.AppendUser(record, root)
}

func decodeRoot(record []byte) (*rbac.Snapshot, error) {
	const what = "root's saved records"
	r := codec.NewReader(record)
	r.Format(rootFormat, what)
	var rules rbac.Rules
	rbac.ReadRules(&r, &rules)
	tokens := codec.List(&r, 1, func(r *codec.Reader, t **rbac.Token) {
		*t = &rbac.Token{}
		rbac.ReadToken(r, *t)
	})
	var root rbac.User
	rbac.ReadUser(&r, &root)
	if !rules.On || root.Name != rbac.Root || root.Deleted {
		r.Fail("the records must have access control enabled and must contain the user root")
	}
	if err := r.End(what); err != nil {
		return nil, err
	}
	return rbac.NewSnapshot(rules, []*rbac.User{&root}, nil, tokens), nil
}
