package costmodel

import (
	"io"

	"github.com/muster-hpc/muster/costmodel/internal/table"
)

// An ImageSet is a group of images that are compared with each other.
type ImageSet struct {
	Name   string
	Images []Image
}

// ReadLayers reads a table with the columns image, digest, bytes and, optionally, set.
func ReadLayers(r io.Reader) ([]ImageSet, error) {
	text, err := table.Decode(r)
	if err != nil {
		return nil, err
	}
	var sets []ImageSet
	setIndex, imageIndex := map[string]int{}, map[[2]string]int{}
	err = table.Each(text, []string{"image", "digest", "bytes"}, func(row *table.Row) {
		name, image := row.Optional("set"), row.Text("image")
		if _, ok := setIndex[name]; !ok {
			setIndex[name] = len(sets)
			sets = append(sets, ImageSet{Name: name})
		}
		set, key := &sets[setIndex[name]], [2]string{name, image}
		if _, ok := imageIndex[key]; !ok {
			imageIndex[key] = len(set.Images)
			set.Images = append(set.Images, Image{Name: image})
		}
		img := &set.Images[imageIndex[key]]
		img.Layers = append(img.Layers, Layer{row.Text("digest"), row.Number("bytes", 1, maxByteSize, "bytes")})
	})
	return sets, err
}
