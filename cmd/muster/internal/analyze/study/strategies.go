package study

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/cmd/muster/internal/userindex"
	"github.com/muster-hpc/muster/internal/errtext"
)

// A strategy is how a host pulls an image into an empty directory. Its steps are commands in which {image}, {dir} and {muster} stand for what they
// say, and {run} for a second directory with a short name; the last but the clean ones are what is measured, all together.
type strategy struct {
	needs  []string   // programs
	root   bool       // nobody else can
	daemon []string   // runs meanwhile
	ready  []string   // succeeds when the daemon answers
	steps  [][]string // measured
	// downloadsFirst says that the first step only downloads the image, so its time shows the registry's rate.
	downloadsFirst bool
	clean          [][]string
	after          [][]string // run last, if all others have succeeded
}

const lazyStrategy = "muster-lazy"

// coldMuster is a muster command that gets nothing from the node's agent, Apptainer's cache or earlier runs, and leaves no job record.
func coldMuster(args ...string) []string {
	return append([]string{
		"env", "XDG_STATE_HOME={dir}/state", "APPTAINER_CACHEDIR={dir}/apptainer", "SINGULARITY_CACHEDIR={dir}/apptainer",
		userindex.NoHomeVariable + "=1",
		"{muster}", "--store-dir", "{dir}/store", "--run-share=false", "--index-location=", "--index-push=false",
	}, args...)
}

// program ends with its first output.
func program(root string) []string { return []string{"{muster}", "study", "program", root} }

// localStrategies are the strategies that run on a host by themselves.
var localStrategies = map[string]strategy{
	lazyStrategy: {
		steps: [][]string{{"mkdir", "{dir}/mnt"}, coldMuster("mount", "--index-use", "{image}", "{dir}/mnt"), program("{dir}/mnt")},
		clean: [][]string{{"{muster}", "--store-dir", "{dir}/store", "umount", "{dir}/mnt"}},
	},
	"skopeo-umoci": {
		needs: []string{"skopeo", "umoci"}, downloadsFirst: true,
		steps: [][]string{
			{"skopeo", "copy", "--quiet", "--src-tls-verify={tls}", "docker://{image}", "oci:{dir}/layout:i"},
			{"umoci", "unpack", "--rootless", "--image", "{dir}/layout:i", "{dir}/bundle"},
			program("{dir}/bundle/rootfs"),
		},
	},
	"podman": {
		needs: []string{"podman"},
		steps: [][]string{{"podman", "--root", "{dir}/root", "--runroot", "{run}", "--tmpdir", "{run}/tmp", "pull", "--quiet", "--tls-verify={tls}", "{image}"}},
		clean: [][]string{{"podman", "--root", "{dir}/root", "--runroot", "{run}", "--tmpdir", "{run}/tmp", "rmi", "--all", "--force"}},
	},
	"containerd": {
		needs:  []string{"containerd", "ctr"},
		root:   true,
		daemon: []string{"containerd", "--config", "/dev/null", "--root", "{dir}/root", "--state", "{run}/state", "--address", "{run}/sock"},
		ready:  []string{"ctr", "--address", "{run}/sock", "version"},
		steps:  [][]string{{"ctr", "--address", "{run}/sock", "images", "pull", "--plain-http={plain}", "{image}"}},
	},
	"apptainer": {
		needs: []string{"apptainer"},
		steps: [][]string{{
			"env", "APPTAINER_CACHEDIR={dir}/cache", "APPTAINER_TMPDIR={dir}", "MUSTER_APPTAINER=off", // PATH may have the wrapper
			"apptainer", "--quiet", "pull", "--no-https={plain}", "{dir}/image.sif", "docker://{image}",
		}},
	},
}

// The strategies that the agents carry out, with the readiness that is waited for.
var stagedStrategies = map[string]control.Ready{"muster-mounted": control.Mounted, "muster-complete": control.Complete}

func staged(strategy string) bool { return stagedStrategies[strategy] != "" }

// StrategyNames lists all strategies.
func StrategyNames() []string {
	return append(slices.Sorted(maps.Keys(stagedStrategies)), slices.Sorted(maps.Keys(localStrategies))...)
}

// available returns the requested strategies, or those that work here and why the others were skipped.
func (s *Study) available(ctx context.Context) (names, left []string, err error) {
	want := s.Strategies
	if want == nil {
		want = StrategyNames()
	}
	for _, name := range want {
		missing := ""
		switch tool, ok := localStrategies[name]; {
		case staged(name):
			missing = s.noAgent(ctx)
		case !ok:
			return nil, nil, input.Errorf("no strategy %.40q; there are %s", name, strings.Join(StrategyNames(), ", "))
		default:
			if tool.root && os.Geteuid() != 0 {
				missing = "it needs root"
			}
			for _, p := range tool.needs {
				if _, err := exec.LookPath(p); err != nil {
					missing = p + " is not installed"
				}
			}
		}
		switch {
		case missing == "":
			names = append(names, name)
		case s.Strategies != nil:
			return nil, nil, input.Unsupportedf("strategy %s: %s", name, missing)
		default:
			left = append(left, fmt.Sprintf("strategy %s is skipped: %s", name, missing))
		}
	}
	if len(names) == 0 {
		return nil, nil, input.Unsupportedf("no strategy is possible here: %s", errtext.Cause(left...))
	}
	return names, left, nil
}

// noAgent says why there is no agent to stage with, or nothing.
func (s *Study) noAgent(ctx context.Context) string {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	status, err := s.Agent.Status(ctx, control.StatusRequest{})
	if err != nil {
		return "no agent answers at " + cmp.Or(s.Config.Agent.Socket, control.DefaultSocket)
	}
	if len(s.Hosts) > 0 && !slices.ContainsFunc(s.Hosts, func(h string) bool { return control.HostName(h) == status.Host }) {
		return "it must run on one of --hosts, and this node is " + status.Host
	}
	return ""
}
