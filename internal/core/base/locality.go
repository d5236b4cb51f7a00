package base

import "strings"

// Locality says where a node is, by labels such as region=eu,zone=a, the outermost first. Empty:
// nobody has said.
type Locality string

// Labels returns the labels, the outermost first.
func (l Locality) Labels() []string {
	if l == "" {
		return nil
	}
	return strings.Split(string(l), ",")
}

// In says whether a label is among those of the locality. Everything is in the empty label.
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

// Shared returns how many labels two localities have in common, from the outermost on. Same says
// that they do not differ at all, as far as somebody has said: one without labels may be anywhere.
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

// Around returns the places that the locality is in, the innermost first: itself, then with ever
// fewer labels. The last one is empty and means anywhere.
func (l Locality) Around() []Locality {
	list := []Locality{l}
	for l != "" {
		l = l[:max(0, strings.LastIndexByte(string(l), ','))]
		list = append(list, l)
	}
	return list
}
