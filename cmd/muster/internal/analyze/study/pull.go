package study

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/analyze/reports"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/input"
	"github.com/muster-hpc/muster/internal/jobenv"
	"github.com/muster-hpc/muster/report"
)

// A Pull is one host's pull.
type Pull struct {
	Host    string    `json:"host"`
	Began   time.Time `json:"began"` // by the host's own clock, but for stages
	Seconds float64   `json:"seconds"`
	// Download is the part of Seconds until the image had arrived, if the strategy shows that.
	Download float64 `json:"download,omitempty"`
}

// registryRate returns the bytes per second that the nodes of one run have downloaded together, or 0 if that was not measured.
func registryRate(pulls []Pull, first time.Time, bytes int64) float64 {
	var seconds float64
	for _, p := range pulls {
		if p.Download <= 0 {
			return 0
		}
		seconds = max(seconds, p.Began.Sub(first).Seconds()+p.Download)
	}
	return float64(len(pulls)) * float64(bytes) / seconds
}

// pullTimeout bounds one pull.
const pullTimeout = 6 * time.Hour

// endOf returns the end of a failed program's output, where its error is.
func endOf(output []byte) string {
	const most = 500
	output = bytes.TrimSpace(output)
	if len(output) <= most {
		return string(output)
	}
	return "…" + strings.ToValidUTF8(string(output[len(output)-most:]), "")
}

// pull pulls an image on all hosts at once.
func (s *Study) pull(ctx context.Context, r trial) ([]Pull, error) {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	if staged(r.strategy) {
		return s.stage(ctx, r)
	}
	if s.Launch == "" {
		p, err := s.PullHere(ctx, r.strategy, r.image.ref)
		p.Host = s.hosts[0]
		return []Pull{p}, err
	}
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	pulls, errs := make([]Pull, len(s.hosts)), make([]error, len(s.hosts))
	var wg sync.WaitGroup
	for i, h := range s.hosts {
		wg.Go(func() {
			words := strings.Fields(strings.ReplaceAll(s.Launch, "{host}", h))
			cmd := exec.CommandContext(ctx, words[0], append(words[1:], self, "study", "pull", r.strategy, r.image.ref)...)
			var said bytes.Buffer
			cmd.Stderr, cmd.Env = &said, jobenv.Original()
			out, err := cmd.Output()
			if err == nil {
				err = json.Unmarshal(out, &pulls[i])
			}
			pulls[i].Host = h
			if err != nil {
				errs[i] = fmt.Errorf("node %s: %w: %s", h, err, endOf(said.Bytes()))
			}
		})
	}
	wg.Wait()
	return pulls, errors.Join(errs...)
}

// stage has the agents bring an image, which no host has: it is made for this run.
func (s *Study) stage(ctx context.Context, r trial) ([]Pull, error) {
	job := fmt.Sprintf("study-%d-%d", os.Getpid(), time.Now().UnixNano())
	q := control.StageRequest{Job: job, Image: r.image.ref, Ready: stagedStrategies[r.strategy], UID: -1, GID: -1, NoMount: r.strategy == "muster-complete"}
	q.Hosts = s.Hosts
	got, err := s.Agent.Stage(ctx, q, nil)
	if err == nil && got != nil && got.Failed > 0 {
		for _, h := range got.Hosts {
			if h.Error != "" {
				err = &control.Error{Text: h.Host + ": " + h.Error, Code: max(h.Code, 1)}
			}
		}
	}
	var pulls []Pull
	if err == nil {
		var all []*report.Report
		all, err = reports.Query{Client: s.Agent}.Jobs(ctx, job)
		for _, rep := range all {
			for _, h := range rep.Hosts {
				pulls = append(pulls, Pull{Host: h.Host, Began: rep.Began.Add(time.Duration(h.Start * 1e9)), Seconds: h.Took})
			}
		}
	}
	end, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
	defer cancel()
	_, gone := s.Agent.Unstage(end, control.UnstageRequest{Job: job})
	return pulls, cmp.Or(err, gone)
}

// PullHere pulls an image into an empty directory, which it removes.
func (s *Study) PullHere(ctx context.Context, strategy, image string) (p Pull, err error) {
	tool, ok := localStrategies[strategy]
	if !ok {
		return p, input.Errorf("no strategy %.40q that runs on a single node; there are %s", strategy, strings.Join(slices.Sorted(maps.Keys(localStrategies)), ", "))
	}
	return s.runHere(ctx, tool, image)
}

// runHere times the steps of a strategy in an empty directory.
func (s *Study) runHere(ctx context.Context, tool strategy, image string) (p Pull, err error) {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	self, err := os.Executable()
	if err != nil {
		return p, err
	}
	dir, done, err := scratchDir(ctx, self, os.Getenv("MUSTER_STUDY_DIR"), "muster-study-pull-")
	if err != nil {
		return p, err
	}
	defer func() { err = errors.Join(err, done()) }()
	short, done2, err := scratchDir(ctx, self, "", "mstudy-") // sockets have short names, and podman asks for them
	if err != nil {
		return p, err
	}
	defer func() { err = errors.Join(err, done2()) }()
	host, _, _ := strings.Cut(image, "/")
	plain := s.plainHTTP(host)
	words := strings.NewReplacer("{image}", image, "{dir}", dir, "{run}", short, "{muster}", self, "{tls}", fmt.Sprint(!plain), "{plain}", fmt.Sprint(plain))
	written := func(step []string) []string {
		args := make([]string, len(step))
		for i, w := range step {
			args[i] = words.Replace(w)
		}
		return args
	}
	run := func(ctx context.Context, steps [][]string) error {
		for _, step := range steps {
			args := written(step)
			cmd := exec.CommandContext(ctx, args[0], args[1:]...)
			// Podman and skopeo keep a database there, which nodes would corrupt if they wrote to it at once.
			cmd.Env = append(jobenv.Original(), "XDG_DATA_HOME="+filepath.Join(dir, "data"))
			if out, err := cmd.CombinedOutput(); err != nil {
				return fmt.Errorf("%s: %w: %s", filepath.Base(args[0]), err, endOf(out))
			}
		}
		return nil
	}
	if tool.daemon != nil {
		stop, err := startDaemon(ctx, written(tool.daemon), written(tool.ready))
		if err != nil {
			return p, err
		}
		defer stop()
	}
	p.Began = time.Now()
	err = run(ctx, tool.steps[:1])
	if tool.downloadsFirst {
		p.Download = time.Since(p.Began).Seconds()
	}
	if err == nil {
		err = run(ctx, tool.steps[1:])
	}
	p.Seconds = time.Since(p.Began).Seconds()
	end, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Minute)
	defer cancel()
	if clean := run(end, tool.clean); err == nil {
		err = clean
	}
	if err == nil {
		err = run(ctx, tool.after)
	}
	return p, err
}

// scratchDir makes a directory for one pull, and removes those of pulls that were killed: nobody holds the lock of theirs any more.
func scratchDir(ctx context.Context, self, in, name string) (dir string, done func() error, err error) {
	const lock = "in-use"
	left, _ := filepath.Glob(filepath.Join(cmp.Or(in, os.TempDir()), name+"*"))
	for _, old := range left {
		f, err := os.OpenFile(filepath.Join(old, lock), os.O_RDWR, 0)
		if err != nil {
			continue // somebody else's, or just being made or removed
		}
		if unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB) == nil {
			if _, err := os.Stat(filepath.Join(old, "mnt")); err == nil {
				_ = exec.CommandContext(ctx, self, "--store-dir", filepath.Join(old, "store"), "umount", filepath.Join(old, "mnt")).Run()
			}
			_ = removeAll(old)
		}
		_ = f.Close()
	}
	if dir, err = os.MkdirTemp(in, name); err != nil {
		return "", nil, err
	}
	f, err := os.OpenFile(filepath.Join(dir, lock+".new"), os.O_CREATE|os.O_RDWR, 0o600)
	if err == nil {
		err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	}
	if err == nil { // locked before anybody can see it
		err = os.Rename(f.Name(), filepath.Join(dir, lock))
	}
	if err != nil {
		return "", nil, errors.Join(err, removeAll(dir))
	}
	return dir, func() error { return errors.Join(removeAll(dir), f.Close()) }, nil
}

// startDaemon starts a program and returns when it answers. stop ends it.
func startDaemon(ctx context.Context, daemon, ready []string) (stop func(), err error) {
	cmd := exec.Command(daemon[0], daemon[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	var said bytes.Buffer
	cmd.Stderr, cmd.Env = &said, jobenv.Original()
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	ended := make(chan struct{})
	go func() {
		_ = cmd.Wait()
		close(ended)
	}()
	stop = func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		select {
		case <-ended:
		case <-time.After(30 * time.Second):
			_ = cmd.Process.Kill()
			<-ended
		}
	}
	for began := time.Now(); ; {
		if exec.CommandContext(ctx, ready[0], ready[1:]...).Run() == nil {
			return stop, nil
		}
		select {
		case <-ended:
			return nil, fmt.Errorf("%s ended at once: %s", daemon[0], endOf(said.Bytes()))
		case <-time.After(100 * time.Millisecond):
		}
		if ctx.Err() != nil || time.Since(began) > 2*time.Minute {
			stop()
			return nil, fmt.Errorf("%s is not responding: %s", daemon[0], endOf(said.Bytes()))
		}
	}
}

// plainHTTP reports whether a registry is one without TLS: on this host, or said to be in the configuration.
func (s *Study) plainHTTP(host string) bool {
	name, _, _ := strings.Cut(host, ":")
	return name == "localhost" || strings.HasPrefix(name, "127.") || slices.Contains(s.Config.Origin.PlainHTTP, host)
}

// removeAll removes a directory with what an image may have made in it: directories that nobody may write to.
func removeAll(dir string) error {
	_ = filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err == nil && d.IsDir() {
			_ = os.Chmod(path, 0o700)
		}
		return nil
	})
	return os.RemoveAll(dir)
}
