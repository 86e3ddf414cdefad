package estimate

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/synthetic"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/ztoc"
)

// measureHere replaces assumptions by what this machine shows in two seconds: the rate at which a core inflates, hashes and
// indexes a layer, as a first start does while it streams.
func measureHere(ctx context.Context, p costmodel.Parameters) error {
	layer, err := sampleLayer()
	if err != nil {
		return err
	}
	var rates []float64
	for began := time.Now(); time.Since(began) < 2*time.Second || len(rates) < 3; {
		if err := ctx.Err(); err != nil {
			return err
		}
		start := time.Now()
		if _, _, err := ztoc.Build(bytes.NewReader(layer), ztoc.BuildOptions{Tool: "muster estimate", HashInflated: true}); err != nil {
			return fmt.Errorf("measuring the decompression rate: %w", err)
		}
		rates = append(rates, float64(len(layer))/time.Since(start).Seconds())
	}
	slices.Sort(rates)
	v := p[costmodel.ParamInflate]
	v.Range = costmodel.Range{Low: rates[0], Mid: rates[len(rates)/2], High: rates[len(rates)-1]}
	v.Origin = costmodel.Measured
	v.Note = fmt.Sprintf("compressed bytes decompressed, hashed and indexed per core: slowest, median and fastest of %d generated layers of %s", len(rates), units.Bytes(int64(len(layer))))
	p[costmodel.ParamInflate] = v
	return nil
}

// sampleLayer is a gzip layer of files that compress about three times, as programs and libraries do.
func sampleLayer() ([]byte, error) {
	const files, size = 64, 256 << 10
	rng := rand.New(rand.NewPCG(1, 1))
	words := make([]byte, 64<<10)
	for i := range words {
		words[i] = byte(rng.Uint32())
	}
	var out bytes.Buffer
	layer := synthetic.NewLayer(&out, 6)
	body := make([]byte, 0, size+64)
	for i := range files {
		body = body[:0]
		for len(body) < size {
			at, n := rng.IntN(len(words)-32), 4+rng.IntN(24)
			body = append(body, words[at:at+n]...)
		}
		layer.Add(fmt.Sprintf("usr/lib/sample%d.so", i), 0o644, body)
	}
	err := layer.Close()
	return out.Bytes(), err
}
