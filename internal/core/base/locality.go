package base

import "strings"

// Locality describes where a node is, as labels such as region=eu,zone=a, from the outermost to the
// innermost. It is empty if no locality was configured.
type Locality string

// Labels returns the labels, the outermost first.
func (l Locality) Labels() []string {
	if l == "" {
		return nil
	}
	return strings.Split(string(l), ",")
}

// In reports whether the locality has the given label. The empty label matches every locality.
func (l Locality) In(label string) bool {
	if label == "" {
		return true
	}
	for x := range strings.SplitSeq(string(l), ",") {
		if x == label {
			return true
		}
	}
	return false
}

// Shared compares two localities. If they conflict, it returns the number of leading labels that
// they have in common. The result same is true if they do not conflict, that is, if one is a prefix
// of the other: a node that lacks labels could be anywhere.
func (l Locality) Shared(o Locality) (labels int, same bool) {
	if len(l) > len(o) {
		l, o = o, l
	}
	for i := range len(l) {
		if l[i] != o[i] {
			return labels, false
		}
		if l[i] == ',' {
			labels++
		}
	}
	if l == "" || len(l) == len(o) || o[len(l)] == ',' {
		return labels, true
	}
	return labels, false
}

// Enclosing returns the locality followed by the localities that enclose it, each with one label
// fewer. The last one is empty and means anywhere.
func (l Locality) Enclosing() []Locality {
	list := []Locality{l}
	for l != "" {
		l = l[:max(0, strings.LastIndexByte(string(l), ','))]
		list = append(list, l)
	}
	return list
}
