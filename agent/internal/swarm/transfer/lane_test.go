package transfer

import (
	"reflect"
	"testing"

	"github.com/muster-hpc/muster/ztoc"
)

func TestBatchesBoundRangesAndBytes(t *testing.T) {
	got := batches([]ztoc.Range{{End: 25}, {Start: 30, End: 31}, {Start: 40, End: 41}}, 2, 10)
	want := [][]ztoc.Range{{{End: 10}}, {{Start: 10, End: 20}}, {{Start: 20, End: 25}, {Start: 30, End: 31}}, {{Start: 40, End: 41}}}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %v", got)
	}
}
