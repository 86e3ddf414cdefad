package dialect

import (
	"path"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/agent/runtime"
)

var (
	// homeCaches are where PyTorch, Hugging Face, matplotlib, CUDA, Triton and most other programs keep caches by default.
	homeCaches = []string{".cache", ".config/matplotlib", ".nv", ".triton"}
	// cacheVariables are the patterns of variables that move a cache or the temporary files.
	cacheVariables = []string{
		"TMPDIR", "HF_HOME", "TORCH_HOME", "TORCH_EXTENSIONS_DIR", "MPLCONFIGDIR", "*_CACHE", "*_CACHE_DIR", "*_CACHE_HOME", "*_CACHE_PATH",
	}
)

// cacheDirs returns runtime.HoldOptions.Caches for a command with the environment env.
//
// Only the image's variables count. A user's variable may name a directory of the host that lacks a bind mount, and a download to
// it must fail instead of being discarded. So a variable that the user has set too does not count.
func cacheDirs(image, user, env []string) (dirs []string) {
	for _, dir := range homeCaches {
		dirs = append(dirs, path.Join(runtime.Getenv(env, "HOME"), dir))
	}
	for _, kv := range image {
		name, value, _ := strings.Cut(kv, "=")
		isCache := slices.ContainsFunc(cacheVariables, func(pattern string) bool {
			matches, _ := path.Match(pattern, name)
			return matches
		})
		isUsers := runtime.Getenv(user, name) != "" && name != "TMPDIR" // which schedulers set, and which has nothing to keep
		if isCache && path.IsAbs(value) && !isUsers {
			dirs = append(dirs, path.Clean(value))
		}
	}
	return dirs
}
