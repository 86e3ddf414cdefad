package install

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/muster-hpc/muster/cmd/muster/internal/admin/containerd"
	"github.com/muster-hpc/muster/configs/runtimes"
)

const (
	restartTimeout = 2 * time.Minute // until a restarted containerd has loaded its containers
	cleanupTimeout = 30 * time.Second
	usersInterval  = 2 * time.Second
)

// Containerd installs muster in containerd or removes it, and leaves a node that can start pods after every step:
//
//  1. If the CRI is to leave muster's snapshotter, its images are first unpacked in the previous one. If it is to use
//     that snapshotter, the store's disk must have room for them.
//  2. The files are edited. The snapshotter stays registered while it has snapshots, since containerd could not delete
//     their containers otherwise.
//  3. containerd is restarted, on request. If it does not come back, the files are restored.
//  4. Once the running CRI uses the wanted snapshotter, that gets the images of the other. Images whose snapshots are
//     lost are removed, so that they are pulled again.
//
// Each run goes as far as it can, so running it again completes an earlier one.
func (r Runtime) Containerd(ctx context.Context, c *Change) error {
	r.checkPort(c)
	files, err := r.readContainerd(ctx)
	if err != nil {
		return err
	}
	if r.MirrorsOnly {
		if files.CertsDirs() == nil && !c.Undo {
			c.Note("%s does not name a config_path: Kubernetes pulls through muster once it is set to %s", r.File, runtimes.CertsDir)
		}
		return r.editHosts(c, files.Config)
	}
	s, err := r.newSetup(files, c)
	if err != nil {
		return err
	}
	defer s.client.Close()
	if c.Undo {
		return s.undo(ctx)
	}
	s.client.CRIOnly = true // other clients choose their snapshotter themselves
	return s.install(ctx)
}

// newSetup returns a setup whose client the caller closes.
func (r Runtime) newSetup(files containerdFiles, c *Change) (s containerdSetup, _ error) {
	r.Address, r.Unit = cmp.Or(r.Address, files.Address()), cmp.Or(r.Unit, "containerd")
	site, err := files.site()
	if err != nil {
		return s, err
	}
	siteConfig, err := files.settings.Read(site)
	if err != nil {
		return s, err
	}
	client, err := containerd.Dial(r.Address)
	if err != nil {
		return s, err
	}
	s = containerdSetup{Runtime: r, c: c, files: files, site: site, previous: siteConfig.Snapshotter(), client: client}
	client.Room = s.exportRoom()
	return s, nil
}

// A containerdSetup is one run of Runtime.Containerd.
type containerdSetup struct {
	Runtime
	c        *Change
	files    containerdFiles
	site     []string // the texts of files without muster
	previous string   // the snapshotter that the CRI uses without muster
	client   *containerd.Client
}

func (s containerdSetup) install(ctx context.Context) error {
	texts, notes, err := s.files.settings.SetAll(s.site)
	if err != nil {
		return fmt.Errorf("%s: %w", s.File, err)
	}
	config, err := s.files.settings.Read(texts)
	if err != nil {
		return err
	}
	lazy := config.Snapshotter() == runtimes.SnapshotterName
	if lazy && s.Restart && !s.c.DryRun {
		err = s.agentAnswers()
	} else if !lazy && s.files.Snapshotter() == runtimes.SnapshotterName {
		err = s.export(ctx)
	}
	if err == nil && lazy {
		err = s.checkRoom(ctx)
	}
	if err == nil && lazy {
		err = s.files.linkRoot(s.c, true)
	}
	if err == nil { // mirrors first: containerd reads them at each pull
		err = s.editHosts(s.c, config)
	}
	if err != nil {
		return err
	}
	s.c.Notes = append(s.c.Notes, notes...)
	for _, f := range config.Findings() {
		s.c.Notes = append(s.c.Notes, strings.TrimSuffix(f.Text+"; "+f.Remedy, "; "))
	}
	active, err := s.apply(ctx, texts, func() bool {
		running, _ := s.runsMuster(ctx)
		return s.startedBeforeEdit() && (running != lazy || s.ContainerdCheck()(ctx) != nil)
	})
	if err != nil || !active {
		return err
	}
	switch running, err := s.runsMuster(ctx); {
	case errors.Is(err, containerd.ErrNoCRI):
		s.c.Note("%v: Kubernetes cannot use this containerd", err)
		return nil
	case lazy && running:
		if err := s.adoptImages(ctx); err != nil {
			return err
		}
	case !lazy && running && s.Restart:
		return s.stillRuns()
	case !lazy && !running && err == nil:
		if err := s.release(ctx); err != nil {
			return err
		}
	}
	if s.Restart {
		return s.ContainerdCheck()(ctx)
	}
	return nil
}

// adoptImages makes the CRI's images usable in muster's snapshotter, and the essential ones also without it.
func (s containerdSetup) adoptImages(ctx context.Context) error {
	if err := s.noted(s.client.Repair(ctx, s.previous)); err != nil {
		return err
	}
	err := s.roomForImport(ctx)
	if err == nil {
		err = s.noted(s.client.Import(ctx, s.previous))
	} else if errors.Is(err, containerd.ErrNoRoom) && s.isInUse() {
		s.c.Note("images that only %s has are not imported: %v", s.previous, err)
		err = nil
	}
	if err != nil || s.Essential == nil {
		return err
	}
	return s.noted(s.client.Export(ctx, s.previous, s.Socket, s.Essential))
}

// noted keeps the notes of an operation, and returns its error.
func (s containerdSetup) noted(notes []string, err error) error {
	s.c.Notes = append(s.c.Notes, notes...)
	return err
}

func (s containerdSetup) stillRuns() error {
	return fmt.Errorf("containerd still uses muster's snapshotter after a restart: does it read %s?", s.File)
}

func (s containerdSetup) undo(ctx context.Context) error {
	texts := s.site
	running, _ := s.runsMuster(ctx)
	containers, unreachable := s.client.Containers(ctx) // another tool may have removed the snapshotter that they need
	inUse := running || containers != nil || s.files.registered() && s.hasSnapshots()
	proxyOnly, err := s.files.proxyOnly(s.site)
	if inUse {
		if err != nil {
			return err
		}
		if err := s.export(ctx); err != nil {
			return err
		}
		texts = proxyOnly
	}
	if err := s.editHosts(s.c, s.files.Config); err != nil {
		return err
	}
	if !inUse && unreachable == nil && !s.c.DryRun { // images whose snapshots are lost or out of reach
		if err := s.noted(s.client.Abandon(ctx, s.previous)); err != nil {
			return err
		}
	}
	if !inUse && slices.Equal(s.files.texts, proxyOnly) { // all that an earlier undo had to leave
		return s.unregister(ctx)
	}
	active, err := s.apply(ctx, texts, func() bool { return running })
	if err != nil {
		return err
	} else if !inUse {
		return s.files.linkRoot(s.c, false)
	}
	if running, _ = s.runsMuster(ctx); running && s.Restart && active {
		return s.stillRuns()
	} else if running || !active {
		s.c.Note("the snapshotter stays registered, and needs the agent, until you run this again after the restart")
		return nil
	}
	if err := s.release(ctx); err != nil {
		return err
	}
	if err := s.awaitUsers(ctx); err != nil || s.c.InUse != nil {
		return err
	}
	return s.unregister(ctx)
}

// unregister removes the last of muster's lines. containerd does not call a snapshotter without snapshots, so it needs
// no restart.
func (s containerdSetup) unregister(ctx context.Context) error {
	files, err := s.readContainerd(ctx) // the wait may have been long
	if err != nil {
		return err
	}
	site, err := files.site()
	if err != nil {
		return err
	}
	if _, err := files.write(s.c, site); err != nil {
		return err
	}
	return files.linkRoot(s.c, false)
}

// apply writes the configuration and restarts containerd if asked to. It reports whether a containerd is running that
// needs no restart. outdated tells whether an unchanged configuration has yet to be loaded.
func (s containerdSetup) apply(ctx context.Context, texts []string, outdated func() bool) (active bool, _ error) {
	changed, err := s.files.write(s.c, texts)
	if err != nil || s.c.DryRun {
		return false, err
	}
	if config, err := s.files.settings.Read(texts); err == nil && config.Equivalent(s.files.Config) {
		changed = false // only muster's markers and record were restored
	}
	if !changed && !outdated() {
		return exists(s.Address) || s.Restart, nil
	}
	if !s.Restart {
		s.c.Note("to apply the change: systemctl restart %s (containers keep running)", s.Unit)
		if !s.c.Undo && s.Snapshotter != (s.files.Snapshotter() == runtimes.SnapshotterName) {
			s.c.Note("then run this command again, so that the new snapshotter gets the images that containerd already has")
		}
		return false, nil
	}
	if err = s.restart(ctx); err == nil || !changed {
		return err == nil, err
	}
	_, undone := s.files.write(&Change{Undo: true}, s.files.texts)
	if undone = cmp.Or(undone, s.restart(context.WithoutCancel(ctx))); undone != nil {
		return false, fmt.Errorf("containerd did not start with the new configuration (%w), nor with the previous one: %w", err, undone)
	}
	return false, fmt.Errorf("containerd did not start with the new configuration, so the previous one was restored: %w", err)
}

func (s containerdSetup) restart(ctx context.Context) error {
	_, before := s.client.ImageFS(ctx)
	if _, err := Run(ctx, nil, "systemctl", "restart", s.Unit); err != nil {
		return err
	}
	err := s.client.Await(ctx, restartTimeout)
	if errors.Is(err, containerd.ErrNoCRI) && before != nil { // not this change's doing
		return nil
	}
	return err
}

// startedBeforeEdit reports whether containerd, which creates its socket at the start, is older than its configuration.
func (s containerdSetup) startedBeforeEdit() bool {
	socket, err := os.Stat(s.Address)
	return err == nil && slices.ContainsFunc(s.files.paths, func(path string) bool {
		st, err := os.Stat(path)
		return err == nil && st.ModTime().After(socket.ModTime())
	})
}

// runsMuster reports whether the running CRI uses muster's snapshotter.
func (s containerdSetup) runsMuster(ctx context.Context) (bool, error) {
	dir, err := s.client.ImageFS(ctx)
	return err == nil && containerd.IsMuster(dir, s.files.settings.Root), err
}

// hasSnapshots looks at the snapshotter's directory, which works without containerd and the agent.
func (s containerdSetup) hasSnapshots() bool {
	entries, _ := os.ReadDir(filepath.Join(s.files.settings.Root, "snapshots"))
	return len(entries) > 0
}

func (r Runtime) agentAnswers() error {
	conn, err := net.DialTimeout("unix", r.Socket, 5*time.Second)
	if err != nil {
		return fmt.Errorf("muster's snapshotter needs the agent, which is not running: %w", err)
	}
	return conn.Close()
}

// export unpacks the images of muster's snapshotter in the previous one.
func (s containerdSetup) export(ctx context.Context) error {
	if !s.hasSnapshots() || s.c.DryRun || s.Abandon {
		return nil
	}
	err := s.agentAnswers()
	if err == nil {
		err = s.noted(s.client.Export(ctx, s.previous, s.Socket, nil))
	}
	if err != nil {
		return fmt.Errorf("cannot move the images to %s yet: %w", s.previous, err)
	}
	return nil
}

// release frees muster's snapshots once the CRI has left them, after exporting what was pulled in the meantime.
func (s containerdSetup) release(ctx context.Context) error {
	if err := s.export(ctx); err != nil {
		return err
	}
	return s.noted(s.client.Abandon(ctx, s.previous))
}

// awaitCleanup gives containerd time to remove from the snapshotter what it has already forgotten, which unmounts it.
func (s containerdSetup) awaitCleanup() {
	for deadline := time.Now().Add(cleanupTimeout); s.hasSnapshots() && time.Now().Before(deadline); {
		time.Sleep(usersInterval / 10)
	}
}

// awaitUsers sets Change.InUse to the containers that still need the snapshotter after Runtime.Wait.
func (s containerdSetup) awaitUsers(ctx context.Context) (err error) {
	if s.Abandon { // the agent cannot be asked, nor does it clean up
		s.c.InUse, err = s.client.Containers(ctx)
		return err
	}
	for deadline := time.Now().Add(s.Wait); ; {
		s.c.InUse, err = s.client.Users(ctx)
		if err == nil && s.c.InUse == nil {
			s.awaitCleanup()
			return nil
		}
		if !time.Now().Before(deadline) {
			break
		}
		select {
		case <-time.After(usersInterval):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	if err != nil {
		return err
	}
	if s.Wait > 0 {
		return fmt.Errorf("%d containers still use muster's snapshotter after %v", len(s.c.InUse), s.Wait)
	}
	return nil
}
