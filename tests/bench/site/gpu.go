package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"time"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/containerd/node"
)

// gpuStarts runs the GPU image on a first node and on the next, and compares the first start with the small image's.
func (s *site) gpuStarts() error {
	small, err := s.runOnNewNode(bare, program{command: *command})
	if err != nil {
		return err
	}
	first, next, err := s.runOnTwoNodes(gpu, gpuProgram)
	if err != nil {
		return err
	}
	s.add("gpu: image", float64(s.image.gpuSize)/1e6, "MB", 0)
	s.addGPUTiming("muster, first node", first)
	s.addGPUTiming("muster, next node", next)
	perGB := func(name string, t timing, size int64) float64 {
		gb := float64(size) / 1e9
		s.add(name+": first start", t.start.Seconds()/gb, "s/GB", 0)
		s.add(name+": CPU until the output", t.cpu.Seconds()/gb, "s/GB", 0)
		s.add(name+": peak memory", float64(t.memory>>20), "MiB", 0)
		return t.start.Seconds() / gb
	}
	ratio := perGB("gpu, large image", first, s.image.gpuSize) / perGB("gpu, small image", small, s.image.size)
	s.add("gpu: time per GB, large / small", ratio, "", 1.1)
	s.add("gpu: peak memory, large / small", float64(first.memory)/float64(small.memory), "", 3)
	return nil
}

func (s *site) addGPUTiming(system string, t timing) {
	s.add("gpu, "+system+": until the program starts", t.start.Seconds(), "s", 0)
	s.add("gpu, "+system+": loading 1 GB", t.load.Seconds(), "s", 0)
}

// gpuWithContainerd pulls with node.Options.FastPulls and igzip. Version 1.6 only looks for unpigz, so igzip gets that name.
func (s *site) gpuWithContainerd() error {
	h, ref := s.Hosts[0], s.Ref(gpu)
	igzip, err := exec.LookPath("igzip")
	if err != nil {
		return err
	}
	if err := os.Symlink(igzip, filepath.Join(h.Dir, "unpigz")); err != nil {
		return err
	}
	path := os.Getenv("PATH")
	defer os.Setenv("PATH", path)
	if err := os.Setenv("PATH", h.Dir+":"+path); err != nil {
		return err
	}
	n, err := node.Start(s.ctx, h, filepath.Join(h.Dir, "containerd"), node.Options{Snapshotter: "overlayfs", Pause: ref, FastPulls: true})
	if err != nil {
		return err
	}
	defer n.Stop()
	pull := func() error { return n.Pull(s.ctx, ref) }
	if node.IsV2() { // ctr uses the transfer service, which splits layers into ranges
		pull = func() error {
			_, err := n.Ctr(s.ctx, "-n", "k8s.io", "images", "pull", "--plain-http", ref)
			return err
		}
	}
	return s.pullAndRun("containerd", pull, n.Command("-n", "k8s.io", "run", "--rm", "--net-host", "--cgroup", "", ref, gpu))
}

// gpuWithEnroot imports the image, unpacks it and starts it. It reports nothing if enroot is not installed.
func (s *site) gpuWithEnroot() error {
	if _, err := exec.LookPath("enroot"); err != nil {
		fmt.Fprintln(os.Stderr, "bench-site: enroot is not on PATH, so it is left out")
		return nil
	}
	h := s.Hosts[0]
	env := []string{"ENROOT_ALLOW_HTTP=y", "ENROOT_MAX_CONNECTIONS=32", fmt.Sprint("ENROOT_MAX_PROCESSORS=", runtime.NumCPU())}
	for _, kind := range []string{"CACHE", "DATA", "RUNTIME", "TEMP"} {
		dir, err := os.MkdirTemp(h.Dir, "enroot-")
		if err != nil {
			return err
		}
		env = append(env, "ENROOT_"+kind+"_PATH="+dir)
	}
	enroot := func(args ...string) *exec.Cmd {
		return h.Command("env", slices.Concat(env, []string{"enroot"}, args)...)
	}
	pull := func() error {
		file, uri := filepath.Join(h.Dir, "gpu.sqsh"), "docker://"+lab.OriginAddr+"#"+gpu+":latest"
		for _, cmd := range []*exec.Cmd{enroot("import", "--output", file, uri), enroot("create", "--name", gpu, file)} {
			if err := execute(s.ctx, cmd.Path, cmd.Args[1:]...); err != nil {
				return err
			}
		}
		return nil
	}
	return s.pullAndRun("enroot", pull, enroot("start", gpu))
}

// pullAndRun times another system. It appends the program to the arguments of run.
func (s *site) pullAndRun(system string, pull func() error, run *exec.Cmd) error {
	began := time.Now()
	if err := pull(); err != nil {
		return err
	}
	pulled := time.Since(began)
	run.Args = append(run.Args, gpuProgram.args()...)
	t, err := s.timeProgram(run, gpuProgram)
	t.start += pulled
	s.addGPUTiming(system, t)
	return err
}
