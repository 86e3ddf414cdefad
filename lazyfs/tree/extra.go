package tree

import (
	"errors"
	"fmt"

	"github.com/muster-hpc/muster/ztoc"
)

// An ExtraFile is a generated file that is in no layer of the image. It belongs to root.
type ExtraFile struct {
	Path    string
	Mode    int64 // permission bits
	Content string
	Dir     bool
	Link    string // makes it a symbolic link to this target
	Replace bool   // replaces what the image has at Path; by default the image wins
}

// maxExtra bounds the content of all extra files, in bytes.
const maxExtra = 4 << 20

// addExtra applies files as the given layer and returns its bytes.
func (m *merge) addExtra(layer int, files []ExtraFile) (content []byte, err error) {
	m.layer, m.layerEnd = layer, 0
	for i, f := range files {
		m.seq = i
		e := &ztoc.Entry{Name: f.Path, Type: ztoc.TypeReg, Mode: f.Mode, Offset: int64(len(content)), Size: int64(len(f.Content))}
		if f.Dir {
			e.Type = ztoc.TypeDir
		}
		if f.Link != "" {
			e.Type, e.Linkname = ztoc.TypeSymlink, f.Link
		}
		if content = append(content, f.Content...); len(content) > maxExtra {
			return nil, fmt.Errorf("the files generated from the image's configuration exceed %d MiB", maxExtra>>20)
		}
		if !f.Replace && m.exists(f.Path) {
			continue
		}
		if err := m.put(e); err != nil && !errors.As(err, new(refusal)) {
			return nil, err
		}
	}
	return content, nil
}

func (m *merge) exists(path string) bool {
	dir, base := split(path)
	at, err := m.directory(dir)
	_, found := m.find[key{at, base}]
	return base == "" || err == nil && found
}
