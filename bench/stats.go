package main

import (
	"slices"
)

// sample holds the values of a figure that was measured repeatedly.
type sample []float64

// median returns the middle value, or the mean of the two in the middle. It returns 0 if the
// sample is empty.
func (s sample) median() float64 {
	if len(s) == 0 {
		return 0
	}
	sorted := slices.Sorted(slices.Values(s))
	half := len(sorted) / 2
	if len(sorted)%2 == 1 {
		return sorted[half]
	}
	return (sorted[half-1] + sorted[half]) / 2
}

// spread returns the smallest and the largest value, or zeros if the sample is empty.
func (s sample) spread() (low, high float64) {
	if len(s) == 0 {
		return 0, 0
	}
	return slices.Min(s), slices.Max(s)
}

// percentile returns the pth percentile by the nearest-rank method, or 0 if the sample is empty.
func (s sample) percentile(p int) float64 {
	if len(s) == 0 {
		return 0
	}
	return slices.Sorted(slices.Values(s))[(len(s)*p+99)/100-1]
}
