package main

import (
	"bytes"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// object is what configs/kubernetes uses of Kubernetes' API, so that a misspelt or misplaced field is an error.
type object struct {
	APIVersion string `yaml:"apiVersion"`
	Kind       string
	Metadata   metadata
	Data       map[string]string
	Spec       struct {
		Selector struct {
			MatchLabels map[string]string `yaml:"matchLabels"`
		}
		UpdateStrategy struct {
			Type          string
			RollingUpdate struct {
				MaxUnavailable string `yaml:"maxUnavailable"`
			} `yaml:"rollingUpdate"`
		} `yaml:"updateStrategy"`
		Template struct {
			Metadata metadata
			Spec     struct {
				HostNetwork                   bool   `yaml:"hostNetwork"`
				DNSPolicy                     string `yaml:"dnsPolicy"`
				AutomountServiceAccountToken  bool   `yaml:"automountServiceAccountToken"`
				PriorityClassName             string `yaml:"priorityClassName"`
				TerminationGracePeriodSeconds int    `yaml:"terminationGracePeriodSeconds"`
				Tolerations                   []struct{ Operator string }
				InitContainers                []podContainer `yaml:"initContainers"`
				Containers                    []podContainer
				Volumes                       []volume
			}
		}
	}
}

type volume struct {
	Name      string
	ConfigMap struct{ Name string }       `yaml:"configMap"`
	HostPath  struct{ Path, Type string } `yaml:"hostPath"`
}

type metadata struct {
	Name, Namespace string
	Labels          map[string]string
}

type podContainer struct {
	Name, Image string
	Args        []string
	Lifecycle   struct {
		PreStop struct{ Exec struct{ Command []string } } `yaml:"preStop"`
	}
	ReadinessProbe struct {
		HTTPGet struct {
			Host, Path string
			Port       int
		} `yaml:"httpGet"`
	} `yaml:"readinessProbe"`
	Resources       struct{ Requests map[string]string }
	SecurityContext struct {
		AllowPrivilegeEscalation bool `yaml:"allowPrivilegeEscalation"`
		ReadOnlyRootFilesystem   bool `yaml:"readOnlyRootFilesystem"`
	} `yaml:"securityContext"`
	VolumeMounts []struct {
		Name      string
		MountPath string `yaml:"mountPath"`
		SubPath   string `yaml:"subPath"`
		ReadOnly  bool   `yaml:"readOnly"`
	} `yaml:"volumeMounts"`
}

// The manifest is what Kubernetes and this program understand: its fields, names, configuration and commands.
func TestKubernetes(t *testing.T) {
	b, err := os.ReadFile("../../configs/kubernetes/muster.yaml")
	if err != nil {
		t.Fatal(err)
	}
	objects := map[string]object{}
	d := yaml.NewDecoder(bytes.NewReader(b))
	d.KnownFields(true)
	for {
		var o object
		if err := d.Decode(&o); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.Fatal(err)
		}
		objects[o.Kind] = o
	}
	set, settings := objects["DaemonSet"], objects["ConfigMap"]
	pod := set.Spec.Template.Spec
	if set.APIVersion != "apps/v1" || set.Spec.Selector.MatchLabels["app"] != set.Spec.Template.Metadata.Labels["app"] || set.Metadata.Namespace != objects["Namespace"].Metadata.Name || settings.Metadata.Namespace != set.Metadata.Namespace {
		t.Error("names do not fit together")
	}
	file := filepath.Join(t.TempDir(), "agent.yaml")
	if err := os.WriteFile(file, []byte(settings.Data["agent.yaml"]), 0o644); err != nil {
		t.Fatal(err)
	}
	cfg, err := load(file, nil)
	if err != nil || cfg.Mirror.Listen == "" {
		t.Errorf("the agent's configuration: %v", err)
	}
	commands := [][]string{}
	for _, c := range append(pod.InitContainers, pod.Containers...) {
		commands = append(commands, c.Args)
		if stop := c.Lifecycle.PreStop.Exec.Command; len(stop) > 0 {
			if stop[0] != "/usr/bin/muster" { // configs/kubernetes/image puts it there
				t.Errorf("%s is not in the image", stop[0])
			}
			commands = append(commands, stop[1:])
		}
		if c.Image != "muster:latest" {
			t.Errorf("make image builds no %s", c.Image)
		}
		for _, m := range c.VolumeMounts {
			if !slices.ContainsFunc(pod.Volumes, func(v volume) bool {
				return v.Name == m.Name && (v.ConfigMap.Name == settings.Metadata.Name || v.HostPath.Path == m.MountPath)
			}) {
				t.Errorf("%s: volume %s is not there, or is another path of the node", c.Name, m.Name)
			}
		}
		if at := c.ReadinessProbe.HTTPGet; at.Path != "" && !strings.HasPrefix(cfg.Agent.Metrics, at.Host+":") {
			t.Errorf("%s is asked at %s, and answers at %s", c.Name, at.Host, cfg.Agent.Metrics)
		}
	}
	if len(commands) != 3 {
		t.Fatalf("commands %q", commands)
	}
	for _, args := range commands {
		if args[0] == "install" {
			args = append(slices.Clone(args), "--dry-run")
		} else {
			args = append(slices.Clone(args), "--help")
		}
		cmd := exec.Command(os.Args[0], append([]string{"--config", file}, args...)...)
		cmd.Env = append(os.Environ(), mainEnv+"=1")
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("muster %q: %v\n%s", args, err, out)
		}
	}
}
