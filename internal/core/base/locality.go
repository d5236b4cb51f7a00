package base

import "strings"

// Locality describes where a node is, as a list of labels such as region=eu,zone=a. The largest
// failure domain comes first. A Locality is empty if none was configured.
type Locality string

// Labels returns the labels, starting with the largest failure domain.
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

// Shared compares two localities. If one is a prefix of the other, the second result is true. The
// two nodes might then be in the same place, because a missing label could have any value.
// Otherwise the first result is the number of leading labels that the localities have in common.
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

// Enclosing returns l followed by each larger locality that contains l. For example,
// "region=eu,zone=a" yields itself, "region=eu" and "". The empty locality means anywhere.
func (l Locality) Enclosing() []Locality {
	list := []Locality{l}
	for l != "" {
		l = l[:max(0, strings.LastIndexByte(string(l), ','))]
		list = append(list, l)
	}
	return list
}
