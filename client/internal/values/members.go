package values

import (
	"encoding/json/jsontext"
	"slices"
)

// similarMember is a member that the decoder would ignore, although a field has its name in another
// naming convention.
type similarMember struct {
	field     *field
	name      string
	nameSpan  span
	valueSpan span
}

// object reads the members of a struct. The decoder itself matches names regardless of case. Such a
// match takes precedence, so that "_id" does not replace "id".
func (a *adapter) object(s *shape) error {
	if _, err := a.decoder.ReadToken(); err != nil {
		return err
	}
	filled := make([]*field, 0, 16)
	var similar []similarMember
	var unknown string // the name of a member that fits no field, in quotes
	for a.hasMore() {
		rawName, err := a.decoder.ReadValue()
		if err != nil {
			return err
		}
		name := unquote(rawName)
		if f := s.decodedField(name); f != nil {
			filled = append(filled, f)
			err = a.value(f.shape, f.quoted)
		} else if f := s.similarField(name); f != nil && !s.open {
			m := similarMember{field: f, name: string(name), nameSpan: a.spanOf(rawName)}
			var value jsontext.Value
			value, err = a.decoder.ReadValue()
			m.valueSpan = a.spanOf(value)
			similar = append(similar, m)
		} else {
			unknown = string(rawName)
			err = a.decoder.SkipValue()
		}
		if err != nil {
			return err
		}
	}
	if _, err := a.decoder.ReadToken(); err != nil {
		return err
	}
	nothingFits := unknown != "" && len(filled) == 0 && len(similar) == 0
	if nothingFits && len(s.fields) > 0 && !s.open {
		return a.refuse("no member of the object, such as %.64s, fits %v; name its fields alike, "+
			"or tag them as in `json:%.64[1]s`", unknown, s.goType)
	}
	similar = slices.DeleteFunc(similar, func(m similarMember) bool { return slices.Contains(filled, m.field) })
	return a.rename(s, similar)
}

// rename gives members the names of their fields, and adapts their values.
func (a *adapter) rename(s *shape, members []similarMember) error {
	for i, m := range members {
		if m.field.shape == nil {
			return a.refuse("the member %q cannot fill the unexported field %v.%s; export it, "+
				`or tag it with json:"-" if the loss is intended`, m.name, s.goType, m.field.name)
		}
		sameField := func(other similarMember) bool { return other.field == m.field }
		if j := slices.IndexFunc(members[:i], sameField); j >= 0 {
			return a.refuse("both %q and %q fit the field %q of %v; name one of them in its tag",
				members[j].name, m.name, m.field.name, s.goType)
		}
		value, err := adapt(a.data[m.valueSpan.start:m.valueSpan.end], m.field.shape, m.field.quoted)
		if err != nil {
			return a.refuse("in the member %q: %w", m.name, err)
		}
		name, _ := jsontext.AppendQuote(nil, m.field.name) // It fails only for invalid UTF-8.
		a.edits = append(a.edits, edit{m.nameSpan, name}, edit{m.valueSpan, value})
	}
	return nil
}
