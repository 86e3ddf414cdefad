package routes

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sync/errgroup"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"

	"github.com/muster-hpc/muster/tests/cluster/lab"
	"github.com/muster-hpc/muster/tests/containerd/node"
)

// containerdScheduler stands in for Kubernetes. It pulls and removes images over the CRI, as a kubelet does, and starts
// containers with ctr.
type containerdScheduler map[*lab.Host]*node.Node

func (s *site) startContainerd(*testing.T) error {
	l, err := lab.New(s.t.Context(), lab.Options{Hosts: 1 + siteNodes, Binary: s.muster, Upstream: s.registry})
	if err != nil {
		return err
	}
	nodes := containerdScheduler{}
	s.scheduler, s.env = nodes, []string{"PATH=" + s.dir + ":" + os.Getenv("PATH")}
	if err := s.adopt(l); err != nil {
		return err
	}
	settings := map[string]string{}
	if s.hasLocation {
		settings["index.location"] = s.location()
		settings["policy.command"] = s.policyCommand()
	}
	if err := l.Start(s.t.Context(), lab.StartOptions{Set: settings, Env: []string{"GOMAXPROCS=" + nodeCores}}, s.nodes...); err != nil {
		return err
	}
	for _, h := range s.nodes {
		// Create symbolic links, so that commands find the agent and its cache at the default paths.
		script := fmt.Sprintf(`mount -t tmpfs run /run; mount -t tmpfs lib /var/lib; mount -t tmpfs disk %s
			ln -s %s /run/muster; ln -s %s /var/lib/muster`, localDisk, h.Dir, h.Store())
		if _, err := s.run(root, h, script); err != nil {
			return err
		}
		nodes[h], err = node.Start(s.t.Context(), h, h.Dir+"/containerd", node.Options{Pause: s.Ref(programsImage)})
		if err != nil {
			return err
		}
	}
	s.env = append(s.env, "MUSTER_ORIGIN_PLAIN_HTTP="+lab.OriginAddr)
	return nil
}

// newUser returns root, because no other user can talk to containerd.
func (containerdScheduler) newUser(c *cell, _ int) user {
	home := c.site.Dir + "/" + c.name
	c.must(os.Mkdir(home, 0o755))
	return user{home: home}
}

func (nodes containerdScheduler) submit(c *cell, src *source, _ string) allocation {
	j := &containerdJob{c: c, nodes: nodes, source: src, name: c.newName("job")}
	j.pulls, j.stopPulls = context.WithCancel(c.t.Context())
	return j
}

// A containerdJob simulates a job with a set of containers. Its image stays on the nodes until the subtest ends, so that later jobs can
// reuse the cached layers. If cell.checksLeftovers is set, the image is instead removed when the job ends.
type containerdJob struct {
	c         *cell
	nodes     containerdScheduler
	source    *source
	name      string
	pulls     context.Context
	stopPulls context.CancelFunc
	steps     sync.WaitGroup
	// containers lists the job's container names for each node, including containers that failed to start.
	containers map[*node.Node][]string
}

func (j *containerdJob) id() string { return j.name }

func (j *containerdJob) launch(s *step) {
	if j.containers == nil {
		j.containers = map[*node.Node][]string{}
	}
	var tasks errgroup.Group
	for i := range s.tasks {
		n, name := j.nodes[s.on[i%len(s.on)]], j.c.newName("container")
		j.containers[n] = append(j.containers[n], name)
		tasks.Go(func() error {
			if err := n.Pull(j.pulls, j.source.image); err != nil {
				return err
			}
			_, err := n.Ctr(context.Background(), "-n", "k8s.io", "run", "--rm", "--net-host", "--cgroup", "", "--snapshotter", "muster",
				"--mount", "type=bind,options=rbind,src="+s.dir+",dst="+s.dir, j.source.image, name, "/bin/sh", s.program())
			return err
		})
	}
	j.steps.Go(func() {
		output, status := "", 0
		if err := tasks.Wait(); err != nil {
			output, status = err.Error(), 1
		}
		// Ignore write errors. If the status file is missing, the test fails with a timeout.
		_ = errors.Join(os.WriteFile(s.dir+"/output", []byte(output), 0o644), os.WriteFile(s.dir+"/status", []byte(strconv.Itoa(status)), 0o644))
	})
}

func (j *containerdJob) cancel() {
	j.stopPulls()
	ended := make(chan struct{})
	go func() {
		j.steps.Wait()
		close(ended)
	}()
	j.c.await("the end of the containers", func() bool {
		select {
		case <-ended:
			return true
		default:
		}
		for n, names := range j.containers {
			for _, name := range names {
				_, _ = n.Ctr(j.c.t.Context(), "-n", "k8s.io", "tasks", "kill", "-s", "KILL", name) // fails if the container is not running
			}
		}
		return false
	})
	j.finish()
}

func (j *containerdJob) finish() {
	j.stopPulls()
	if j.c.checksLeftovers {
		j.removeImage()
	} else {
		j.c.cleanup(j.removeImage)
	}
}

func (j *containerdJob) removeImage() {
	for n := range j.containers {
		all, err := n.Images.ListImages(j.c.t.Context(), &cri.ListImagesRequest{})
		j.c.must(err)
		for _, image := range all.Images {
			if strings.Contains(strings.Join(image.RepoDigests, " "), "/"+j.source.name+"@") {
				_, err := n.Images.RemoveImage(j.c.t.Context(), &cri.RemoveImageRequest{Image: &cri.ImageSpec{Image: image.Id}})
				j.c.must(err)
			}
		}
	}
}
