package study

import (
	"bytes"
	"cmp"
	"fmt"
	"path"
	"strings"

	"github.com/spf13/viper"

	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/units"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
)

// A parameters is a parameter file: container-crafter's keys, and how often each image is pulled.
type parameters struct {
	URI   string `mapstructure:"uri"` // where the images go: a repository; their tags say what they are
	Sizes []struct {
		Total string `mapstructure:"total"` // compressed bytes
	} `mapstructure:"sizes"`
	Layers []struct {
		Exact int `mapstructure:"exact"`
		Min   int `mapstructure:"min"`
		Max   int `mapstructure:"max"`
	} `mapstructure:"layers"`
	Iterations int `mapstructure:"iterations"`

	combinations []testImage
}

// Bounds of a study.
const (
	maxStudyLayers = 127 // what overlay file systems of container engines take
	maxStudyBytes  = 1 << 40
	maxStudyImages = 10_000
	minLayerBytes  = 1 << 10
)

func invalid(file, format string, args ...any) error {
	return input.Errorf("%s: %s", file, fmt.Sprintf(format, args...))
}

// readParameters reads a parameter file.
func readParameters(file string) (p parameters, err error) {
	text, err := input.ReadText(file)
	if err != nil {
		return p, input.Errorf("%v", err)
	}
	v := viper.New()
	v.SetConfigType("yaml")
	p.Iterations = 3
	if err := cmp.Or(v.ReadConfig(bytes.NewReader(text)), config.CheckYAML(text)); err != nil {
		return p, invalid(file, "%s: a parameter file is YAML with uri, sizes, layers and iterations", err)
	}
	if err := v.UnmarshalExact(&p); err != nil {
		return p, invalid(file, "%s: accepted are uri, sizes: [{total: SIZE}], layers: [{exact: N}] or [{min: N, max: N}], and iterations", err)
	}
	if p.URI = strings.TrimSpace(p.URI); p.URI == "" {
		return p, invalid(file, "no uri: the repository that the images are pushed to, such as registry.example.org/study")
	}
	if strings.ContainsAny(path.Base(p.URI), ":@") {
		return p, invalid(file, "uri is %.80q: give a repository without a tag, such as registry.example.org/study", p.URI)
	}
	if p.Iterations < 1 || p.Iterations > 1000 {
		return p, invalid(file, "iterations is %d; accepted are 1 to 1000", p.Iterations)
	}
	if len(p.Sizes) == 0 || len(p.Layers) == 0 {
		return p, invalid(file, "sizes and layers are lists, such as sizes: [{total: 53702097}] and layers: [{exact: 9}]; one is missing")
	}
	var counts []int
	for _, l := range p.Layers {
		from, to := l.Exact, l.Exact
		if l.Exact == 0 {
			from, to = l.Min, l.Max
		}
		if from < 1 || to < from || to > maxStudyLayers {
			return p, invalid(file, "layers from %d to %d; accepted are 1 to %d", from, to, maxStudyLayers)
		}
		for n := from; n <= to; n++ {
			counts = append(counts, n)
		}
	}
	if len(p.Sizes)*len(counts) > maxStudyImages {
		return p, invalid(file, "%d images; accepted are %d", len(p.Sizes)*len(counts), maxStudyImages)
	}
	listed := map[string]bool{}
	for _, s := range p.Sizes {
		total, err := units.ParseSize(s.Total)
		if err != nil {
			return p, invalid(file, "%v; accepted are uri, sizes (total), layers and iterations", err)
		}
		for _, n := range counts {
			if total < float64(n*minLayerBytes) || total > maxStudyBytes {
				return p, invalid(file, "total of %.0f bytes in %d layers; accepted are %d bytes per layer to 1 TiB in all", total, n, minLayerBytes)
			}
			if ref := fmt.Sprintf("%s:%d-bytes-%d-layers", p.URI, int64(total), n); !listed[ref] {
				listed[ref] = true
				p.combinations = append(p.combinations, testImage{Bytes: int64(total), Layers: n, ref: ref})
			}
		}
	}
	return p, nil
}
