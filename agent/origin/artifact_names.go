package origin

import (
	"fmt"
	"path"
	"strings"
)

const (
	dockerModelType = "application/vnd.docker.ai."
	ollamaType      = "application/vnd.ollama.image."
)

// namesByType names the files of models whose layers have only a media type. Docker's types get the names that its
// Model Runner uses, which has none for the license. Ollama defines no file names.
var namesByType = map[string]string{
	dockerModelType + "gguf.v3":             "model.gguf",
	dockerModelType + "gguf.v3.lora":        "adapter.gguf",
	dockerModelType + "gguf.v3.mmproj":      "model.mmproj",
	dockerModelType + "mmproj":              "model.mmproj",
	dockerModelType + "safetensors":         "model.safetensors",
	dockerModelType + "dduf":                "model.dduf",
	dockerModelType + "chat.template.jinja": "template.jinja",
	dockerModelType + "license":             "LICENSE",

	ollamaType + "model":     "model.gguf",
	ollamaType + "adapter":   "adapter.gguf",
	ollamaType + "projector": "model.mmproj",
	ollamaType + "draft":     "draft.gguf",
	ollamaType + "embed":     "embed",
	ollamaType + "template":  "template",
	ollamaType + "prompt":    "template",
	ollamaType + "system":    "system",
	ollamaType + "params":    "params.json",
	ollamaType + "messages":  "messages.json",
	ollamaType + "license":   "LICENSE",
}

// isOllama reports whether m is a model of Ollama, which gives its config the media type of a container image.
func (m manifest) isOllama() bool {
	return len(m.layers) > 0 && strings.HasPrefix(m.layers[0].MediaType, ollamaType)
}

// nameByType names the raw layers that lack a name. Several of one kind are numbered in the way that llama.cpp and
// Transformers expect of shards.
func nameByType(layers []Descriptor, contents []Content) {
	unnamed := map[string][]int{}
	for i, l := range layers {
		if name := namesByType[l.MediaType]; name != "" && contents[i].Name == "" {
			unnamed[name] = append(unnamed[name], i)
		}
	}
	for name, group := range unnamed {
		ext := path.Ext(name)
		for k, i := range group {
			contents[i].Name = name
			if len(group) > 1 {
				contents[i].Name = fmt.Sprintf("%s-%05d-of-%05d%s", strings.TrimSuffix(name, ext), k+1, len(group), ext)
			}
		}
	}
}
