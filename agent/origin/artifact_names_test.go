package origin

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/muster-hpc/muster/ztoc"
)

func TestModelLayersAreNamedByType(t *testing.T) {
	const dockerConfig, ollamaConfig = dockerModelType + "model.config.v0.1+json", "application/vnd.docker.container.image.v1+json"
	for _, tt := range []struct{ config, prefix, layers, want string }{
		{dockerConfig, dockerModelType, "gguf.v3 mmproj chat.template.jinja license", "model.gguf model.mmproj template.jinja LICENSE"},
		{dockerConfig, dockerModelType, "gguf.v3 gguf.v3", "model-00001-of-00002.gguf model-00002-of-00002.gguf"},
		{dockerConfig, dockerModelType, "safetensors=own.safetensors safetensors vllm.config.tar", "own.safetensors model.safetensors "},
		{dockerConfig, dockerModelType, "model.file", "refused"},
		{dockerConfig, dockerModelType, "gguf.v3 model.file=model.gguf", "refused"},
		{ollamaConfig, ollamaType, "model template license license params", "model.gguf template LICENSE-00001-of-00002 LICENSE-00002-of-00002 params.json"},
		{ollamaConfig, ollamaType, "tensor", "refused"},
	} {
		m := manifest{config: Descriptor{MediaType: tt.config}}
		for i, layer := range strings.Fields(tt.layers) {
			kind, name, _ := strings.Cut(layer, "=")
			m.layers = append(m.layers, Descriptor{
				MediaType: tt.prefix + kind, Digest: ztoc.DigestOf(fmt.Append(nil, i)), Annotations: map[string]string{"org.cncf.model.filepath": name},
			})
		}
		img := Image{Config: []byte(`{"model_format": "gguf", "architecture": "other"}`)}
		var names []string
		if err := m.checkImage(); errors.Is(err, ErrUnsupported) {
			names = []string{"refused"}
		} else if err := img.read(m); err != nil || img.ConfigFile.Architecture != "" {
			t.Errorf("%s was taken for a container image: %v", tt.layers, err)
		}
		for _, l := range img.Layers {
			names = append(names, l.Content.FileName())
		}
		if got := strings.Join(names, " "); got != tt.want {
			t.Errorf("%s: got %q, want %q", tt.layers, got, tt.want)
		}
	}
}

func TestOtherSchemesAreNotLookedUp(t *testing.T) {
	for name, advice := range map[string]string{
		"hf://Qwen/Qwen3-8B": "hf download Qwen/Qwen3-8B'", "hf://org/model/$(x).tar": "hf download ORG/MODEL'",
		"s3://bucket/model": "apptainer pull", "library://alpine": "apptainer pull",
	} {
		if _, err := ParseReference(name); !errors.Is(err, ErrUsage) || !strings.Contains(err.Error(), advice) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
