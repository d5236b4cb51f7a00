package main

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strings"
)

// The chart has one panel for each kind of work. These are its dimensions, in pixels.
const (
	panelWidth  = 280
	chartHeight = 290
	plotLeft    = 50
	plotWidth   = 160
	plotTop     = 48
	plotBottom  = 218
	labelHeight = 14
)

const (
	inkColor  = "#24292f"
	gridColor = "#d8dee4"
)

var variantColors = map[string]string{
	"Almanac": "#0065a8", "chain": "#0065a8", "Raft leader": "#57606a", "Raft replicas": "#007a5a", "etcd": "#b84e00",
	"30 clients": "#007a5a", "etcd's API": "#57606a",
}

// chart draws the best median of every point.
func (r *growthResults) chart() string {
	panels := []panel{
		r.growthPanel(putsWork, "nodes"), r.growthPanel(jobsWork, "nodes"), r.growthPanel(readsWork, "replicas"),
	}
	return drawChart(panels, "Throughput by the number of nodes, with capped links",
		capsSentence()+" Dashed lines show linear growth.")
}

// drawChart returns an SVG image. The image has its own background, because it cannot know whether
// the page around it is light or dark.
func drawChart(panels []panel, title, caption string) string {
	width := panelWidth * len(panels)
	var c canvas
	c.printf(`<svg xmlns="http://www.w3.org/2000/svg" width="%[1]d" height="%[2]d" viewBox="0 0 %[1]d %[2]d" `+
		`font-family="sans-serif" font-size="12">`, width, chartHeight)
	c.printf(`<title>%s</title>`, title)
	c.printf(`<rect width="100%%" height="100%%" rx="6" fill="#fff"/>`)
	for i, p := range panels {
		c.printf(`<g transform="translate(%d)">`, i*panelWidth)
		p.draw(&c)
		c.printf(`</g>`)
	}
	c.text(float64(width)/2, chartHeight-12, "middle", inkColor, caption)
	c.printf(`</svg>`)
	return c.String()
}

// panel is a plot of the series of one kind of work.
type panel struct {
	work, sizeName string
	lines          [][]point
	sizes          []int    // of the horizontal axis, at equal distances
	linear         *[2]mark // linear growth from the first point of the first line; may be nil
	step, maxRate  float64  // of the vertical axis
}

// mark is a position in a panel.
type mark struct {
	size int
	rate float64
}

// panel collects the lines of one kind of work. The caller must set the sizes, and call scale.
func (r *growthResults) panel(all []*series, work, sizeName string) panel {
	p := panel{work: work, sizeName: sizeName}
	for _, s := range all {
		if points := r.of(s); s.work == work && len(points) > 0 {
			p.lines = append(p.lines, points)
		}
	}
	return p
}

func (r *growthResults) growthPanel(work, sizeName string) panel {
	p := r.panel(allSeries, work, sizeName)
	if len(p.lines) == 0 {
		return p
	}
	first, last := p.lines[0][0], lastPoint(p.lines[0])
	for size := first.size; size <= last.size; size++ {
		p.sizes = append(p.sizes, size)
	}
	linearRate := first.rate() * float64(last.size) / float64(first.size)
	p.linear = &[2]mark{{first.size, first.rate()}, {last.size, linearRate}}
	p.scale(linearRate)
	return p
}

// scale makes the vertical axis include all points, and the given rate.
func (p *panel) scale(highest float64) {
	for _, at := range slices.Concat(p.lines...) {
		highest = max(highest, at.rate())
	}
	p.step = axisStep(highest)
	p.maxRate = math.Ceil(highest/p.step) * p.step
}

func lastPoint(line []point) point { return line[len(line)-1] }

// axisStep returns the smallest round number that reaches the highest value in five steps.
func axisStep(highest float64) float64 {
	for power := 1.0; ; power *= 10 {
		for _, step := range []float64{power, 2 * power, 5 * power} {
			if 5*step >= highest {
				return step
			}
		}
	}
}

func (p panel) x(size int) float64 {
	return plotLeft + plotWidth*float64(slices.Index(p.sizes, size))/float64(len(p.sizes)-1)
}

func (p panel) y(rate float64) float64 { return plotBottom - (plotBottom-plotTop)*rate/p.maxRate }

func (p panel) draw(c *canvas) {
	if len(p.lines) == 0 {
		return
	}
	c.printf(`<text x="14" y="26" font-weight="bold" fill="%s">%s per second</text>`, inkColor, p.work)
	p.drawAxes(c)
	if p.linear != nil {
		p.drawSegment(c, p.linear[0], p.linear[1], inkColor, `stroke-dasharray="3 4"`)
	}
	for _, line := range slices.Backward(p.lines) { // the first line ends up on top
		p.drawLine(c, line)
	}
	p.drawLabels(c)
}

func (p panel) drawAxes(c *canvas) {
	for rate := 0.0; rate <= p.maxRate; rate += p.step {
		c.printf(`<path d="M%d %.1fh%d" stroke="%s"/>`, plotLeft, p.y(rate), plotWidth, gridColor)
		c.text(plotLeft-8, p.y(rate)+4, "end", inkColor, thousands(rate))
	}
	for _, size := range p.sizes {
		c.text(p.x(size), plotBottom+17, "middle", inkColor, fmt.Sprint(size))
	}
	c.text(plotLeft+plotWidth/2, plotBottom+34, "middle", inkColor, p.sizeName)
}

func (p panel) drawLine(c *canvas, line []point) {
	color := variantColors[line[0].series.variant]
	for i, at := range line {
		c.printf(`<circle cx="%.1f" cy="%.1f" r="3.5" fill="%s"/>`, p.x(at.size), p.y(at.rate()), color)
		if i > 0 {
			from := line[i-1]
			p.drawSegment(c, mark{from.size, from.rate()}, mark{at.size, at.rate()}, color, `stroke-width="2"`)
		}
	}
}

func (p panel) drawSegment(c *canvas, from, to mark, color, attributes string) {
	c.printf(`<path d="M%.1f %.1fL%.1f %.1f" stroke="%s" %s/>`,
		p.x(from.size), p.y(from.rate), p.x(to.size), p.y(to.rate), color, attributes)
}

// drawLabels names each line at its end. A label moves down if it would overlap the one above.
func (p panel) drawLabels(c *canvas) {
	var ends []point
	for _, line := range p.lines {
		ends = append(ends, lastPoint(line))
	}
	slices.SortStableFunc(ends, func(a, b point) int { return cmp.Compare(b.rate(), a.rate()) })
	y := 0.0
	for _, end := range ends {
		name := end.series.variant
		if end.size < slices.Max(p.sizes) { // other lines continue to the right
			c.text(p.x(end.size), p.y(end.rate())-8, "end", variantColors[name], name)
			continue
		}
		y = max(y+labelHeight, p.y(end.rate())+4)
		c.text(p.x(end.size)+8, y, "start", variantColors[name], name)
	}
}

// canvas collects SVG elements, one on each line.
type canvas struct{ strings.Builder }

func (c *canvas) printf(format string, args ...any) { fmt.Fprintf(c, format+"\n", args...) }

func (c *canvas) text(x, y float64, anchor, color, text string) {
	c.printf(`<text x="%.1f" y="%.1f" text-anchor="%s" fill="%s">%s</text>`, x, y, anchor, color, text)
}
