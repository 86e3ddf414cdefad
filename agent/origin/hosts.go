package origin

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/pelletier/go-toml/v2"
	"github.com/pelletier/go-toml/v2/unstable"

	"github.com/muster-hpc/muster/agent/origin/internal/conffile"
)

// hostConfig is one configured host: a mirror, or the registry itself.
type hostConfig struct {
	base       url.URL // scheme, host and path of the API's root, "/v2" included
	pull       bool
	resolve    bool
	push       bool
	skipVerify bool
	ca         []string    // PEM files
	clients    [][2]string // certificate and key files; the key may be in the certificate's file
	header     http.Header
	file       string        // the hosts.toml that has the header
	withheld   string        // a private file whose secret this client may not use
	dial       time.Duration // dial timeout; 0 means the default
	named      bool          // configured by the administrator, and so exempt from Options.Networks

	mirror          bool
	ns              string // value of the ns query parameter, which names the upstream registry to a proxy
	repository, tag string // replace those of the reference, if set
	eitherScheme    bool   // both HTTP and HTTPS may be tried
	indirect        bool   // not the registry that the user named
	anonymous       bool   // credentials must not be sent
}

// hostsFile is one parsed hosts.toml.
type hostsFile struct {
	server hostConfig // base.Host is empty when the file does not name one
	hosts  []hostConfig
}

// certsDir finds a registry's configuration in containerd's layout of directories.
type certsDir struct {
	dir string // or several, separated by colons as in config_path
}

// lookup reads the configuration of registry (host or host:port). ok is false if there is none. A file that cannot be read whole is
// an error, because it may redirect the registry.
func (c *certsDir) lookup(registry string) (f hostsFile, ok bool, err error) {
	var dirs []string
	for _, root := range filepath.SplitList(c.dir) {
		for _, name := range certsDirNames(registry) {
			dirs = append(dirs, filepath.Join(root, name))
		}
	}
	for _, dir := range dirs {
		if _, err := os.Lstat(dir); errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR) {
			continue
		}
		st, err := os.Stat(dir)
		if err != nil {
			return f, false, certsError(registry, dir, err)
		}
		if !st.IsDir() {
			continue
		}
		file := filepath.Join(dir, "hosts.toml")
		b, err := conffile.Read(file)
		switch {
		case err != nil:
		case len(b) > 0:
			f, err = parseHosts(b, dir)
		default: // like containerd, use the directory's certificates
			f, err = dockerCerts(dir)
		}
		if err != nil {
			return hostsFile{}, false, certsError(registry, file, err)
		}
		return f, true, nil
	}
	return f, false, nil
}

func certsError(registry, file string, err error) error {
	remedy := "correct the file (containerd's docs/hosts.md describes it)"
	if errors.Is(err, fs.ErrPermission) {
		remedy = "ask an administrator to make it readable, or set MUSTER_ORIGIN_CERTS_DIR to a directory of your own"
	}
	return &Error{Image: registry, Message: clean(conffile.Explain(file, err).Error()), Next: remedy, Err: ErrUsage, Cause: err}
}

// certsDirNames returns the directory names in containerd's search order: host_port_ (for systems that forbid colons in
// file names), host:port, _default.
func certsDirNames(registry string) []string {
	var names []string
	if i := strings.LastIndexByte(registry, ':'); i > 0 && !strings.HasSuffix(registry, "]") {
		names = append(names, registry[:i]+"_"+registry[i+1:]+"_")
	}
	names = append(names, registry, "_default")
	return slices.DeleteFunc(names, func(n string) bool { return strings.ContainsAny(n, `/\`) || n == "." || n == ".." })
}

// tomlHost is a host's table as written in hosts.toml.
type tomlHost struct {
	Server       string         `toml:"server"`
	Capabilities []string       `toml:"capabilities"`
	CA           any            `toml:"ca"`
	Client       any            `toml:"client"`
	SkipVerify   bool           `toml:"skip_verify"`
	OverridePath bool           `toml:"override_path"`
	DialTimeout  string         `toml:"dial_timeout"`
	Header       map[string]any `toml:"header"`
}

// parseHosts reads a hosts.toml. Files it names are relative to dir. Unknown keys are ignored, as
// containerd does: newer versions have some.
func parseHosts(b []byte, dir string) (hostsFile, error) {
	var raw struct {
		tomlHost
		Host map[string]tomlHost `toml:"host"`
	}
	var f hostsFile
	if err := toml.Unmarshal(b, &raw); err != nil {
		return f, err
	}
	var err error
	if f.server, err = raw.config(raw.Server, dir); err != nil {
		return f, fmt.Errorf("server: %w", err)
	}
	for _, name := range hostOrder(b, raw.Host) {
		h := raw.Host[name]
		c, err := h.config(name, dir)
		if err == nil && c.base.Host == "" {
			err = errors.New("no host in it")
		}
		if err != nil {
			return f, fmt.Errorf("host %.100q: %w", name, err)
		}
		f.hosts = append(f.hosts, c)
	}
	return f, nil
}

// hostOrder returns the names of the host tables in file order. Mirrors are tried in that order, which the decoded map
// does not preserve.
func hostOrder(b []byte, hosts map[string]tomlHost) []string {
	var order []string
	p := unstable.Parser{}
	p.Reset(b)
	for p.NextExpression() {
		e := p.Expression()
		if e.Kind != unstable.Table && e.Kind != unstable.KeyValue {
			continue
		}
		it := e.Key()
		if !it.Next() || string(it.Node().Data) != "host" || !it.Next() {
			continue
		}
		name := string(it.Node().Data)
		if _, ok := hosts[name]; ok && !slices.Contains(order, name) {
			order = append(order, name)
		}
	}
	// Hosts in another syntax, such as an inline table, come last, sorted by name.
	rest := slices.DeleteFunc(slices.Sorted(maps.Keys(hosts)), func(name string) bool { return slices.Contains(order, name) })
	return append(order, rest...)
}

func (t tomlHost) config(server, dir string) (hostConfig, error) {
	c := hostConfig{skipVerify: t.SkipVerify, file: filepath.Join(dir, "hosts.toml")}
	if server != "" {
		u, err := hostURL(server, t.OverridePath)
		if err != nil {
			return c, err
		}
		c.base = u
	}
	if len(t.Capabilities) == 0 {
		c.pull, c.resolve, c.push = true, true, true
	}
	for _, cp := range t.Capabilities {
		switch strings.ToLower(cp) {
		case "pull":
			c.pull = true
		case "resolve":
			c.resolve = true
		case "push":
			c.push = true
		case "referrers":
		default:
			return c, fmt.Errorf("unknown capability %.50q", cp)
		}
	}
	var err error
	if c.ca, err = fileList(t.CA, dir); err != nil {
		return c, fmt.Errorf("ca: %w", err)
	}
	if c.clients, err = clientList(t.Client, dir); err != nil {
		return c, fmt.Errorf("client: %w", err)
	}
	if t.DialTimeout != "" {
		if c.dial, err = time.ParseDuration(t.DialTimeout); err != nil || c.dial <= 0 {
			return c, fmt.Errorf("dial_timeout %.50q is not a duration", t.DialTimeout)
		}
	}
	for k, v := range t.Header {
		vals, err := stringList(v)
		if err != nil {
			return c, fmt.Errorf("header %.100q: %w", k, err)
		}
		if c.header == nil {
			c.header = http.Header{}
		}
		for _, s := range vals {
			if strings.ContainsAny(k+s, "\r\n\x00") || k == "" {
				return c, fmt.Errorf("header %.100q: control characters", k)
			}
			c.header.Add(k, s)
		}
	}
	return c, nil
}

// hostURL parses a host of a hosts.toml as containerd does. The scheme defaults to https, and /v2 is appended unless
// override is set.
func hostURL(s string, override bool) (url.URL, error) {
	if !strings.HasPrefix(s, "http://") && !strings.HasPrefix(s, "https://") {
		if strings.Contains(s, "://") {
			return url.URL{}, fmt.Errorf("scheme of %.100q is neither http nor https", s)
		}
		s = "https://" + s
	}
	u, err := url.Parse(s)
	if err != nil {
		return url.URL{}, errors.New("not a URL")
	}
	if u.Host == "" || u.User != nil || u.RawQuery != "" || u.Fragment != "" {
		return url.URL{}, errors.New("want a host with at most a path: no user, query or fragment")
	}
	p := path.Clean("/" + u.Path)
	if p == "/" {
		p = ""
	}
	if !override && !strings.HasSuffix(p, "/v2") {
		p += "/v2"
	}
	return url.URL{Scheme: u.Scheme, Host: u.Host, Path: p}, nil
}

func stringList(v any) ([]string, error) {
	switch v := v.(type) {
	case nil:
		return nil, nil
	case string:
		return []string{v}, nil
	case []any:
		var out []string
		for _, e := range v {
			s, ok := e.(string)
			if !ok {
				return nil, errors.New("want strings")
			}
			out = append(out, s)
		}
		return out, nil
	}
	return nil, errors.New("want a string or a list of strings")
}

func fileList(v any, dir string) ([]string, error) {
	files, err := stringList(v)
	for i, f := range files {
		if !filepath.IsAbs(f) {
			files[i] = filepath.Join(dir, f)
		}
	}
	return files, err
}

// clientList reads client certificates: a file, a list of files, or a list of [certificate, key].
func clientList(v any, dir string) ([][2]string, error) {
	list, ok := v.([]any)
	if !ok && v != nil {
		list = []any{v}
	}
	var out [][2]string
	for _, e := range list {
		pair, err := fileList(e, dir)
		if err != nil {
			return nil, err
		}
		switch len(pair) {
		case 1:
			out = append(out, [2]string{pair[0], pair[0]})
		case 2:
			if pair[1] == filepath.Clean(dir) {
				pair[1] = pair[0] // ["cert", ""]
			}
			out = append(out, [2]string{pair[0], pair[1]})
		default:
			return nil, errors.New("want a file or a pair of files")
		}
	}
	return out, nil
}

// dockerCerts reads a certificate directory in Docker's layout, which has no hosts.toml. *.crt files are CAs, and
// X.cert and X.key are a client certificate and its key.
func dockerCerts(dir string) (hostsFile, error) {
	var f hostsFile
	f.server.pull, f.server.resolve, f.server.push = true, true, true
	list, err := os.ReadDir(dir)
	if err != nil {
		return f, err
	}
	for _, e := range list {
		file := filepath.Join(dir, e.Name())
		switch filepath.Ext(file) {
		case ".crt":
			f.server.ca = append(f.server.ca, file)
		case ".cert":
			key := strings.TrimSuffix(file, ".cert") + ".key"
			if _, err := os.Stat(key); errors.Is(err, fs.ErrNotExist) {
				key = file
			}
			f.server.clients = append(f.server.clients, [2]string{file, key})
		}
	}
	return f, nil
}
