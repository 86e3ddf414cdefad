package host

import (
	"fmt"
	"net"
	"net/netip"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/cmd/muster/internal/admin/service"
)

// AgentConfig returns the node's agent.yaml: the chart's settings, and those that follow from the installation.
// containerd unpacks the essential images itself.
func AgentConfig(chart []byte, nodeIP netip.Addr, in Installation) (string, error) {
	settings := map[string]any{}
	if err := yaml.Unmarshal(chart, &settings); err != nil {
		return "", err
	}
	if settings == nil {
		settings = map[string]any{}
	}
	for _, s := range []struct {
		key   string
		value any // nil: unset
	}{
		{"agent.name", nil},
		{"agent.socket", control.DefaultSocket},
		{"agent.mounts", runDir + "/mounts"},
		{"cluster.issuer", nil},
		{"cluster.keys", KeysDir},
		{"cluster.join", []string{"file:" + peersFile}},
		{"network.control", stableName(nodeIP)},
	} {
		name, key, _ := strings.Cut(s.key, ".")
		section := sectionOf(settings, name)
		if _, set := section[key]; set {
			return "", fmt.Errorf("config.%s cannot be set under Kubernetes: remove it from the chart's values", s.key)
		}
		if s.value != nil {
			section[key], settings[name] = s.value, section
		}
	}
	for _, s := range [][3]string{
		{"agent", "auth-file", in.AuthFile},
		{"store", "dir", in.Store},
		{"origin", "certs-dir", in.CertsDir},
		{"containerd", "credential-provider-config", in.ProviderConfig},
		{"containerd", "credential-provider-bin-dir", in.ProviderBinDir},
	} {
		if s[2] != "" {
			section := sectionOf(settings, s[0])
			section[s[1]], settings[s[0]] = s[2], section
		}
	}
	if len(in.Essential) > 0 {
		settings["containerd"] = withUnpacked(sectionOf(settings, "containerd"), in.Essential)
	}
	var out strings.Builder
	e := yaml.NewEncoder(&out)
	e.SetIndent(2)
	err := e.Encode(settings)
	return writtenBy + out.String(), err
}

// sectionOf returns a section of the settings, or a new one.
func sectionOf(settings map[string]any, name string) map[string]any {
	if section, ok := settings[name].(map[string]any); ok {
		return section
	}
	return map[string]any{}
}

// withUnpacked adds the repositories of images to the site's containerd.unpack. Without their tags, a new version of
// muster does not change the setting.
func withUnpacked(section map[string]any, images []string) map[string]any {
	list, isList := section["unpack"].([]any)
	if !isList && section["unpack"] != nil {
		list = []any{section["unpack"]}
	}
	for _, image := range images {
		if ref, err := origin.ParseReference(image); err == nil {
			list = append(list, ref.Name())
		}
	}
	section["unpack"] = list
	return section
}

// stableName returns a value of network.control that selects ip. It prefers an interface or a network to the address
// itself: the agent then follows a change of the address.
func stableName(ip netip.Addr) string {
	interfaces, _ := net.Interfaces()
	for _, i := range interfaces {
		addrs, _ := i.Addrs()
		for _, a := range addrs {
			network, err := netip.ParsePrefix(a.String())
			if err != nil || network.Addr() != ip {
				continue
			}
			for _, name := range []string{i.Name, network.Masked().String()} {
				if selected, _, _ := service.LocalAddr(name); selected == ip {
					return name
				}
			}
			return ip.String()
		}
	}
	return "" // translated on the way to this node: let the agent choose
}
