package mvcc

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

func BenchmarkPutApply(b *testing.B) { benchmarkPutApply(b, false) }

// A request ID should cost no more than the bytes that it adds to a version.
func BenchmarkPutApplyRequest(b *testing.B) { benchmarkPutApply(b, true) }

func benchmarkPutApply(b *testing.B, requests bool) {
	v := memengine.New(memengine.Options{}).NewBatch(true)
	txns := make([]*Txn, 1000)
	for i := range txns {
		txns[i] = &Txn{Then: []Op{put(fmt.Sprintf("key-%06d", i), "a value of a hundred bytes or so")}}
	}
	b.ReportAllocs()
	at, tries := base.Timestamp(0), new(RequestLog)
	for b.Loop() {
		at += base.TimestampAt(1)
		c := Commit{At: at, RequestLog: tries.Above(0)}
		if requests {
			c.Request = base.RequestID{Client: 1, Number: base.RequestNumberAt(at.Millis())}
		}
		if _, _, err := Apply(v, txns[int(at.Millis())%len(txns)], c); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkPointRead(b *testing.B) {
	v := memengine.New(memengine.Options{}).NewBatch(true)
	spans := make([]base.Span, 10_000)
	for i := range spans {
		k := fmt.Sprintf("key-%06d", i)
		spans[i] = point(k)
		mustApply(b, v, &Txn{Then: []Op{put(k, "a value")}}, base.Timestamp(i+1))
	}
	b.ReportAllocs()
	i := 0
	for b.Loop() {
		i++
		if res, err := Range(v, spans[i%len(spans)], RangeOptions{}, nil); err != nil || res.Count != 1 {
			b.Fatal(res, err)
		}
	}
}

func BenchmarkScan1000(b *testing.B) {
	v := memengine.New(memengine.Options{}).NewBatch(true)
	for i := range 1000 {
		mustApply(b, v, &Txn{Then: []Op{put(fmt.Sprintf("key-%06d", i), "a value")}}, base.Timestamp(i+1))
	}
	b.ReportAllocs()
	for b.Loop() {
		if _, err := Range(v, span("", ""), RangeOptions{}, nil); err != nil {
			b.Fatal(err)
		}
	}
}
