package runtimes

import (
	"fmt"
	"slices"
	"strings"
)

// HostsBeside returns a hosts.toml with the mirror before all other hosts, for a directory that has the named files. Where there is
// no hosts.toml, containerd takes the registry's certificates from those, so a new hosts.toml names them.
func HostsBeside(text, mirror string, neighbors []string) (string, error) {
	if rest, ok := strings.CutPrefix(text, bom); ok {
		out, err := HostsBeside(rest, mirror, neighbors)
		return bom + out, err
	}
	text, tls := Undo(text), ""
	if text == "" {
		tls = certificates(neighbors)
	}
	want, err := parse(text + tls)
	if err != nil {
		return text, err
	}
	url := mirrorURL(mirror)
	hosts, ok := want["host"].(map[string]any)
	if !ok && want["host"] != nil || hosts[url] != nil {
		return text, ErrByHand
	}
	if hosts == nil {
		hosts = map[string]any{}
		want["host"] = hosts
	}
	hosts[url] = map[string]any{"capabilities": []any{"pull", "resolve"}}
	table := fmt.Sprintf("[host.%q]\n  capabilities = [\"pull\", \"resolve\"]\n", url)
	lines := strings.SplitAfter(text, "\n")
	at := len(text)
	for i, n := 0, 0; i < len(lines); i++ {
		if strings.HasPrefix(strings.TrimLeft(lines[i], " \t"), "[") {
			at = n
			break
		}
		n += len(lines[i])
	}
	out := text[:at] + block(text[:at], tls+table) + text[at:]
	return out, same(out, want)
}

func mirrorURL(listen string) string { return "http://" + listen }

// certificates translates docker's layout of a certs.d directory into hosts.toml keys.
func certificates(names []string) (lines string) {
	var ca, client []string
	for _, name := range names {
		if strings.HasSuffix(name, ".crt") {
			ca = append(ca, literal(name))
		} else if base, ok := strings.CutSuffix(name, ".cert"); ok {
			key := ""
			if slices.Contains(names, base+".key") {
				key = base + ".key"
			}
			client = append(client, fmt.Sprintf("[%q, %q]", name, key))
		}
	}
	if ca != nil {
		lines += "ca = [" + strings.Join(ca, ", ") + "]\n"
	}
	if client != nil {
		lines += "client = [" + strings.Join(client, ", ") + "]\n"
	}
	return lines
}
