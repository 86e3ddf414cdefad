package similarity

import (
	"github.com/muster-hpc/muster/agent/image"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/estimate"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/ztoc"
)

// Files compares images by the content of their files.
type Files struct {
	// Matrix is the Jaccard index by compressed bytes. A layer without file digests counts as one file.
	Matrix  [][]float64           `json:"jaccard_bytes"`
	Without []string              `json:"images_without_digests,omitempty"`
	Savings *estimate.FileSavings `json:"savings"`
}

func compareFiles(images []costmodel.Image, contents []*image.Contents) *Files {
	f := &Files{Matrix: make([][]float64, len(images))}
	sets := make([]map[string]float64, len(images))
	for i, img := range images {
		if contents[i] == nil || !contents[i].Known() {
			f.Without = append(f.Without, img.Name)
		}
		sets[i], f.Matrix[i] = map[string]float64{}, make([]float64, len(images))
		for _, l := range img.Layers {
			addFiles(sets[i], l, digestsOf(contents, l))
		}
		for k := range i + 1 {
			f.Matrix[i][k] = jaccard(sets[i], sets[k])
			f.Matrix[k][i] = f.Matrix[i][k]
		}
	}
	return f
}

// digestsOf returns a layer's file digests from any image that has them, so that equal layers count as equal.
func digestsOf(contents []*image.Contents, l costmodel.Layer) ztoc.FileDigests {
	for _, c := range contents {
		if c == nil {
			continue
		}
		if digests := c.Digests(ztoc.Digest(l.Name)); digests != nil {
			return digests
		}
	}
	return nil
}

// addFiles divides a layer's compressed bytes among its files.
func addFiles(set map[string]float64, l costmodel.Layer, digests ztoc.FileDigests) {
	if digests == nil {
		set[l.Name] = l.Bytes
		return
	}
	var content float64
	for _, d := range digests {
		content += float64(d.Len())
	}
	for _, d := range digests {
		set[string(d.Sum[:])] = l.Bytes * float64(d.Len()) / content
	}
}

// jaccard is the weighted Jaccard index. A file in both sets counts with the mean of its two weights.
func jaccard(a, b map[string]float64) float64 {
	var both, all float64
	for name, weight := range a {
		all += weight
		if other, ok := b[name]; ok {
			both += (weight + other) / 2
		}
	}
	for _, weight := range b {
		all += weight
	}
	if all == 0 {
		return 0
	}
	return min(1, both/(all-both))
}
