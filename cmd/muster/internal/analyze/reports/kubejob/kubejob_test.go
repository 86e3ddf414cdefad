package kubejob

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/costmodel"
	"github.com/muster-hpc/muster/report"
)

// testdata is the output of kubectl 1.34 and of the agents in tests/kubernetes/lab, after these Jobs ran on three nodes:
//
//	cold      3 pods of app:1, with an init container of view:1, on nodes that had neither
//	waves     4 pods of app:1, 2 at a time
//	restarts  2 pods of crash:1, whose containers have restarted twice
//	missing   1 pod of an image that does not exist
//	crowded   4 pods of app:1 that each want a node of their own
const (
	imageSize = 26992319 // of app:1, and of view:1
	appDigest = "sha256:7c69c9c2347e240e6ae7d318ca15c37881a7cecc2b5644d3c5f8e273497ef27e"
	p5        = 55.04
)

// fakeKubectl prints the file that its arguments select. A file that begins with "Error" is an error.
const fakeKubectl = `#!/bin/sh
echo "$*" >>"$PATH/calls"
case "$*" in
*"get jobs.batch"*) file=job ;;
*"get pods --all-namespaces"*) file=agents ;;
*"get pods"*) file=pods ;;
*"get nodes"*) file=nodes ;;
*) for a; do case $a in --hosts=*) file=${a#*=} ;; esac; done ;;
esac
IFS= read -r text <"$PATH/$file.json"
case $text in Error*) echo "$text" >&2; exit 1 ;; esac
printf '%s\n' "$text"
`

// samples holds kubectl's answers, by file name without the extension.
type samples map[string]string

func samplesOf(t testing.TB, name string) samples {
	t.Helper()
	s := samples{"job": ""}
	for _, file := range []string{"jobs", "pods", "nodes", "agents", "node1", "node2", "node3"} {
		b, err := os.ReadFile("testdata/" + file + ".json")
		if err != nil {
			t.Fatal(err)
		}
		s[file] = string(b)
	}
	var jobs list[json.RawMessage]
	if err := json.Unmarshal([]byte(s["jobs"]), &jobs); err != nil {
		t.Fatal(err)
	}
	for _, raw := range jobs.Items {
		if j := (job{}); json.Unmarshal(raw, &j) == nil && j.Metadata.Name == name {
			s["job"] = string(raw)
		}
	}
	return s
}

// replace changes the first n occurrences in a sample, or all if n is negative.
func (s samples) replace(t *testing.T, file, old, new string, n int) {
	t.Helper()
	if !strings.Contains(s[file], old) {
		t.Fatalf("%s.json lacks %q", file, old)
	}
	s[file] = strings.Replace(s[file], old, new, n)
}

// run makes a report with only the fake kubectl on PATH. It also returns kubectl's command lines.
func (s samples) run(t *testing.T, q Query) (*report.Report, string, error) {
	t.Helper()
	dir := t.TempDir()
	t.Setenv("PATH", dir)
	err := os.WriteFile(filepath.Join(dir, "kubectl"), []byte(fakeKubectl), 0o755)
	for name, content := range s {
		err = errors.Join(err, os.WriteFile(filepath.Join(dir, name+".json"), []byte(content), 0o644))
	}
	if err != nil {
		t.Fatal(err)
	}
	q.Catalogue = append(costmodel.BuiltinCatalogue(), costmodel.Instance{Name: "small", Price: 2})
	r, err := q.Report(t.Context(), "train")
	calls, _ := os.ReadFile(filepath.Join(dir, "calls"))
	return r, string(calls), err
}

func summary(r *report.Report) string {
	return fmt.Sprintf("%d of %d in %.0f s, %.2f images: %.2f origin, %.2f peers, %.2f cached", r.Ready, r.Nodes, r.Makespan,
		float64(r.Size)/imageSize, float64(r.Bytes.Origin)/imageSize, float64(r.Bytes.Peer)/imageSize, float64(r.Bytes.Store)/imageSize)
}

// remarks joins all that a report says in words.
func remarks(r *report.Report) string {
	lines := slices.Clone(r.Notes)
	for _, h := range r.Hosts {
		lines = append(lines, h.Error)
	}
	for _, s := range r.Silent {
		lines = append(lines, s.Host+": "+s.Why)
	}
	return strings.Join(lines, "\n")
}

func TestReport(t *testing.T) {
	const (
		cold    = "3 of 3 in 14 s, 2.00 images: 2.00 origin, 4.00 peers, 0.00 cached"
		waves   = "2 of 2 in 8 s, 1.00 images: 0.00 origin, 0.00 peers, 2.00 cached"
		noBytes = "0.00 images: 0.00 origin, 0.00 peers, 0.00 cached"
		denied  = "Error from server (Forbidden): not allowed"
	)
	index := func(t *testing.T, s samples) { s.replace(t, "pods", appDigest, "sha256:"+strings.Repeat("1", 64), -1) }
	for _, c := range []struct {
		name, job   string
		change      func(*testing.T, samples)
		want, note  string
		dollarsHour float64 // of all ready nodes
	}{
		{"init container", "cold", nil, cold, "labels: p5.48xlarge", 3 * p5},
		{"the price's date", "cold", nil, cold, "2026-07-20", 3 * p5},
		{"later pods", "waves", nil, waves, "the first 2 of 4 pods", 2 * p5},
		{"restarts", "restarts", nil, "2 of 2 in 15 s, 1.00 images: 1.00 origin, 1.00 peers, 0.00 cached", "node1, node3: containers have restarted", 2 * p5},
		{"pull fails", "missing", nil, "0 of 1 in 0 s, " + noBytes, "pod missing-0-dpwzw has not started: ErrImagePull", 0},
		{"no room", "crowded", nil, "3 of 4 in 7 s, 1.00 images: 0.00 origin, 0.00 peers, 3.00 cached", "pod/crowded-3-79pcx: it has no node: 0/3 nodes", 3 * p5},
		{"multi-platform", "cold", index, cold, "", 3 * p5},
		{"multi-platform, cached", "waves", index, waves, "", 2 * p5},
		{"multi-platform, two tags of one repository", "cold", func(t *testing.T, s samples) {
			index(t, s)
			for _, file := range []string{"pods", "node1", "node2", "node3"} {
				s.replace(t, file, "/view:1", "/app:view", -1)
			}
		}, cold, "", 3 * p5},
		{"tag moved during the start", "cold", func(t *testing.T, s samples) {
			index(t, s)
			s.replace(t, "node1", "/view:1", "/app:1", -1)
		}, "3 of 3 in 14 s, 2.00 images: 2.00 origin, 2.00 peers, 0.00 cached", "node1: no bytes or phases for public.registry.test/app:1: other images", 3 * p5},
		{"prestaged", "cold", func(t *testing.T, s samples) {
			s.replace(t, "node1", `"job":"containerd"`, `"job":"prestage"`, -1)
		}, "3 of 3 in 14 s, 2.00 images: 2.00 origin, 2.00 peers, 2.00 cached", "", 3 * p5},
		{"mirror only", "waves", func(_ *testing.T, s samples) {
			s["node1"], s["node2"] = "{}", "{}"
		}, "2 of 2 in 8 s, " + noBytes, "did not come through muster's snapshotter", 2 * p5},
		{"agent down", "cold", func(_ *testing.T, s samples) {
			s["node3"] = "Error: the agent is not responding"
		}, "3 of 3 in 14 s, 2.00 images: 2.00 origin, 2.00 peers, 0.00 cached", "node3: no bytes or phases: kubectl exec: Error: the agent", 3 * p5},
		{"another pod with the chart's label", "cold", func(t *testing.T, s samples) {
			s.replace(t, "agents", `"kind":"DaemonSet"`, `"kind":"ReplicaSet"`, -1)
		}, "3 of 3 in 14 s, " + noBytes, "no muster pod is running there", 3 * p5},
		{"ordinary user", "cold", func(_ *testing.T, s samples) {
			s["agents"], s["nodes"] = denied, denied
		}, "3 of 3 in 14 s, " + noBytes, "instance types cannot be read: kubectl get: " + denied, 0},
		{"restarts without agents", "restarts", func(_ *testing.T, s samples) {
			s["agents"] = denied
		}, "0 of 2 in 0 s, " + noBytes, "no longer has their first start", 0},
		{"pods deleted", "cold", func(t *testing.T, s samples) {
			s.replace(t, "job", `"parallelism":3`, `"parallelism":9`, 1)
			s.replace(t, "job", `"completions":3`, `"completions":5`, 1)
		}, cold, "only 3 of the Job's 5", 3 * p5},
		{"two pods on a node", "waves", func(t *testing.T, s samples) {
			s.replace(t, "pods", `"nodeName":"node2"`, `"nodeName":"node1"`, -1)
		}, "1 of 1 in 8 s, 1.00 images: 0.00 origin, 0.00 peers, 1.00 cached", "", p5},
		{"mixed instance types", "cold", func(t *testing.T, s samples) {
			s.replace(t, "nodes", `"node.kubernetes.io/instance-type":"p5.48xlarge"`, `"node.kubernetes.io/instance-type":"small"`, 1)
		}, cold, "labels: p5.48xlarge, small", 2*p5 + 2},
		{"unknown instance type", "cold", func(t *testing.T, s samples) {
			s.replace(t, "nodes", "p5.48xlarge", "k3s", -1)
		}, cold, "no price is known for k3s", 0},
		{"node scaled down", "cold", func(t *testing.T, s samples) {
			s.replace(t, "nodes", `"name":"node2"`, `"name":"node7"`, 1)
		}, cold, "node2: no instance type label", 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := samplesOf(t, c.job)
			if c.change != nil {
				c.change(t, s)
			}
			r, _, err := s.run(t, Query{})
			if err != nil {
				t.Fatal(err)
			}
			if got := summary(r); got != c.want || !strings.Contains(remarks(r), c.note) {
				t.Errorf("got  %s\nwant %s\nand %q in:\n%s", got, c.want, c.note, remarks(r))
			}
			want := c.dollarsHour * r.NodeSeconds / float64(max(r.Ready, 1)) / 3600
			if (r.Money == nil) != (c.dollarsHour == 0) || want > 0 && math.Abs(r.Money.Total-want) > 1e-9 {
				t.Errorf("cost %+v, want $%g", r.Money, want)
			}
		})
	}
}

func TestTimesAndFlags(t *testing.T) {
	r, calls, err := samplesOf(t, "cold").run(t, Query{Kubectl: Kubectl{"a file", "prod", "research"}, Price: 36})
	if err != nil {
		t.Fatal(err)
	}
	if began := time.Date(2026, 12, 25, 19, 6, 21, 0, time.UTC); !r.Began.Equal(began) || r.Job != "research/cold" || r.Instance != "p5.48xlarge" || r.Layers != 4 {
		t.Errorf("%+v", r)
	}
	// Some node was pulling from 19:06:22.604 to 26.536, and from 29.578 to 33.441. The six pulls took 15.159 s together.
	const waited, idle = 3 * (3.932 + 3.863), 3*(3.932+3.863) - 15.159
	if m := r.Money; max(math.Abs(r.NodeSeconds-waited), math.Abs(r.Idle-idle), math.Abs(100*m.Total-waited), math.Abs(100*m.Idle-idle)) > 0.01 {
		t.Errorf("%g node-seconds, %g idle, %+v", r.NodeSeconds, r.Idle, m)
	}
	if h := r.Hosts[1]; h.Host != "node2" || h.Took != 13 || math.Abs(h.Phases["mounted"]-11.29) > 0.01 {
		t.Errorf("%+v", h)
	}
	for line := range strings.Lines(calls) {
		if !strings.HasPrefix(line, "--kubeconfig=a file --context=prod ") {
			t.Errorf("kubectl %s", line)
		}
	}
	for _, want := range []string{"--namespace=research get jobs.batch train", "--selector=batch.kubernetes.io/controller-uid=" + r.Stage, "--namespace=muster exec muster-"} {
		if !strings.Contains(calls, want) {
			t.Errorf("no %q in:\n%s", want, calls)
		}
	}
}

func TestRoundingMakesNoNodeSlow(t *testing.T) {
	for later, slow := range map[time.Duration]int{time.Second: 0, 2 * time.Second: 1} {
		at := time.Unix(1e9, 0)
		s := &start{images: []image{{name: "app"}}}
		for i, took := range []time.Duration{time.Second, time.Second, time.Second + later} {
			s.nodes = append(s.nodes, &node{name: fmt.Sprint(i), scheduled: at, started: at.Add(took), preparations: []preparation{{"app", at, at.Add(took)}}})
		}
		if r, err := s.report(0); err != nil || len(r.Slow) != slow {
			t.Errorf("a node that is %v later: %+v, %v", later, r, err)
		}
	}
}

func TestErrors(t *testing.T) {
	for want, change := range map[string]func(samples){
		"no Job train in namespace research": func(s samples) { s["job"] = "" },
		"kubectl get: Error: unauthorized":   func(s samples) { s["job"] = "Error: unauthorized" },
		"unexpected output":                  func(s samples) { s["pods"] = "Please log in" },
		"has no pods":                        func(s samples) { s["pods"] = `{"items": []}` },
		"has not begun":                      func(s samples) { s["pods"] = strings.ReplaceAll(s["pods"], "nodeName", "x") },
	} {
		s := samplesOf(t, "cold")
		change(s)
		if _, _, err := s.run(t, Query{Kubectl: Kubectl{Namespace: "research"}}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
	t.Setenv("PATH", t.TempDir())
	if _, err := (Query{}).Report(t.Context(), "train"); err == nil || !strings.Contains(err.Error(), "kubectl is not on PATH") {
		t.Errorf("without kubectl: %v", err)
	}
}

func TestParseName(t *testing.T) {
	for arg, want := range map[string]string{
		"job/a": "a", "jobs/a-1.b": "a-1.b", "job.batch/a": "a", "Job/a": "a", "minicluster/a": "a", "minicluster.flux-framework.org/a": "a",
		"4711": "", "a": "", "job/": "", "job/--all": "", "job/a/b": "", "pod/a": "", "slurm-1/0123456789ab": "",
	} {
		if got, ok := ParseName(arg); got != want || ok != (want != "") {
			t.Errorf("%q: %q, %v", arg, got, ok)
		}
	}
}

// Whatever kubectl and the agents print, the result is an error or a report that adds up.
func FuzzReport(f *testing.F) {
	for _, name := range []string{"cold", "waves", "restarts", "missing", "crowded"} {
		s := samplesOf(f, name)
		var j job
		var pods list[pod]
		if err := errors.Join(json.Unmarshal([]byte(s["job"]), &j), json.Unmarshal([]byte(s["pods"]), &pods)); err != nil {
			f.Fatal(err)
		}
		// Only the fields that are read, so that mutations hit them.
		pods.Items = slices.DeleteFunc(pods.Items, func(p pod) bool { return !strings.HasPrefix(p.Metadata.Name, name) })
		jobJSON, _ := json.Marshal(j)
		podsJSON, _ := json.Marshal(pods)
		f.Add(jobJSON, podsJSON, []byte(s["node1"]))
	}
	f.Fuzz(func(t *testing.T, jobJSON, podsJSON, historyJSON []byte) {
		var j job
		var pods list[pod]
		var history control.HostRecords
		if json.Unmarshal(jobJSON, &j) != nil || json.Unmarshal(podsJSON, &pods) != nil || json.Unmarshal(historyJSON, &history) != nil {
			return
		}
		s, err := startOf(j, pods.Items)
		if err != nil {
			return
		}
		for _, n := range s.nodes {
			n.history = history.Records
		}
		r, err := s.report(1)
		if err != nil {
			return
		}
		if len(r.Hosts)+len(r.Silent) != r.Nodes || r.Ready+r.Failed > r.Nodes || r.Makespan < 0 || r.Idle < 0 || r.Idle > r.NodeSeconds {
			t.Errorf("%+v", r)
		}
	})
}
