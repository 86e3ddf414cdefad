package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/muster-hpc/muster/agent/origin"
	"github.com/muster-hpc/muster/configs/runtimes"
	"github.com/muster-hpc/muster/jobhooks"
	"github.com/muster-hpc/muster/jobhooks/flux"
	"github.com/muster-hpc/muster/jobhooks/slurm"
)

func (a *app) doctorCommand() *cobra.Command {
	c := &cobra.Command{
		Use:   "doctor [IMAGE…]",
		Short: "what on this node keeps jobs from starting in images, each with its remedy",
		Long: `Looks at this node as an administrator would: kernel, FUSE, clock, store, keys, the agent and its limits, and the configuration of
Slurm, Flux and containerd where there is one. It changes nothing. Of each IMAGE it asks the registry for its manifest, from this node, as this user, and where the agent may ask it.

The exit code is 1 when something fails, 0 when there are warnings at most.`,
		RunE: func(cmd *cobra.Command, args []string) error { return a.doctor(cmd.Context(), args) },
	}
	a.jsonFlag(c)
	return c
}

// A checked is one thing that doctor has looked at.
type checked struct {
	What   string `json:"what"`
	Level  string `json:"level"` // ok, or as finding has it
	Text   string `json:"text"`
	Remedy string `json:"remedy,omitempty"`
}

const levelOK = "ok"

// A doctor collects.
type doctor struct{ all []checked }

func (d *doctor) ok(what, format string, args ...any) {
	d.all = append(d.all, checked{what, levelOK, fmt.Sprintf(format, args...), ""})
}

func (d *doctor) bad(level, what, remedy, format string, args ...any) {
	d.all = append(d.all, checked{what, level, fmt.Sprintf(format, args...), remedy})
}

func (a *app) doctor(ctx context.Context, images []string) error {
	var d doctor
	f := probe(ctx)
	d.kernel(f)
	a.doctorFuse(&d, f)
	d.mtab()
	d.clock()
	a.doctorStore(&d)
	name := ""
	if a.isMember() {
		name = a.doctorKeys(&d)
		a.doctorNetwork(&d)
		a.doctorAgent(ctx, &d, name)
	} else {
		d.bad(levelNote, "agent", "'muster agent init' on the administrator's host, if jobs are to start in images here", "this host has no agent, and neither configuration nor keys for one; 'muster run' and 'muster mount' need none")
	}
	a.doctorSlurm(&d, name)
	a.doctorFlux(&d)
	doctorContainerd(&d)
	for _, image := range images {
		a.doctorImage(ctx, &d, name, image)
	}
	if len(images) == 0 {
		d.bad(levelNote, "registry", "muster doctor IMAGE", "no image was named, so no registry was asked")
	}
	if err := a.result(d.all, func(w io.Writer) { printChecked(w, d.all) }); err != nil {
		return err
	}
	for _, c := range d.all {
		if c.Level == levelFail {
			return &coded{exitOther, errSaid}
		}
	}
	return nil
}

func printChecked(w io.Writer, all []checked) {
	for _, c := range all {
		fmt.Fprintf(w, "%-4s  %-9s  %s\n", c.Level, c.What, c.Text)
		if c.Remedy != "" {
			fmt.Fprintf(w, "%15s  -> %s\n", "", c.Remedy)
		}
	}
}

func (a *app) doctorSlurm(d *doctor, node string) {
	file := a.hookRunner().SlurmConf()
	if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
		d.ok("slurm", "no %s: not a Slurm node", file)
		return
	}
	b, err := slurm.Whole(file, os.ReadFile)
	if err != nil {
		d.bad(levelWarn, "slurm", "put the file there, or run doctor as root", "%v", err)
		return
	}
	stack := slurm.Setting(b, "PlugStackConfig")
	if stack == "" {
		stack = filepath.Join(filepath.Dir(file), "plugstack.conf")
	}
	found := slurm.Check(string(b), readPlugstack(stack), executable, os.ReadFile)
	var info unix.Sysinfo_t
	if err := unix.Sysinfo(&info); err == nil {
		found = append(found, slurm.CheckMemory(string(b), node, int64(info.Totalram)*int64(info.Unit)>>20)...)
	}
	d.found("slurm", found, file+" and "+stack)
}

// found are the findings about a scheduler, whose configuration is in files.
func (d *doctor) found(scheduler string, all jobhooks.Findings, files string) {
	for _, f := range all {
		d.bad(f.Level, scheduler, f.Remedy, "%s", f.Text)
	}
	if len(all) == 0 {
		d.ok(scheduler, "%s have what it takes", files)
	}
}

func executable(path string) error {
	if err := unix.Access(path, unix.X_OK); err != nil {
		return &os.PathError{Op: "execute", Path: path, Err: err}
	}
	return nil
}

// readPlugstack reads plugstack.conf with the files that it includes.
func readPlugstack(file string) string {
	text := string(readOr(file))
	for l := range strings.Lines(text) {
		f := strings.Fields(l)
		if len(f) != 2 || f[0] != "include" {
			continue
		}
		if !filepath.IsAbs(f[1]) {
			f[1] = filepath.Join(filepath.Dir(file), f[1])
		}
		more, _ := filepath.Glob(f[1]) // what is no pattern includes nothing
		for _, m := range more {
			text += "\n" + string(readOr(m))
		}
	}
	return text
}

// fluxConf is where Flux's configuration is.
const fluxConf = "/etc/flux"

func (a *app) doctorFlux(d *doctor) {
	if _, err := os.Stat(fluxConf); err != nil {
		d.ok("flux", "no %s: not a Flux node", fluxConf)
		return
	}
	have, err := readFlux(fluxConf, true)
	if err != nil {
		d.bad(levelWarn, "flux", "run doctor as root", "%v", err)
		return
	}
	d.found("flux", flux.Check(have, executable, os.ReadFile), "the files in "+fluxConf)
}

// registryBound is how long doctor has a registry asked again that does not answer.
const registryBound = 5 * time.Second

// doctorImage asks for an image under the rules that the agent has.
func (a *app) doctorImage(ctx context.Context, d *doctor, node, image string) {
	if node != "" && !a.mayAsk(node) {
		d.ok("registry", "%s: not asked: this node gets images from the hosts in cluster.seeds", image)
		return
	}
	err := a.mayBeStaged(image)
	if err != nil {
		d.bad(levelFail, "registry", "add it to agent.registries on all hosts, if images may come from there", "%v", err)
		return
	}
	began := time.Now()
	o := a.originOptions()
	o.Networks, o.ResolveWait = a.registryNetworks(), registryBound
	c, err := origin.New(o)
	if err == nil {
		err = resolveBy(ctx, c, image)
	}
	if err != nil {
		d.bad(levelFail, "registry", nextStep(err), "%v", err)
		return
	}
	d.ok("registry", "%s answers, %.2f s", image, time.Since(began).Seconds())
}

func resolveBy(ctx context.Context, c *origin.Client, image string) error {
	ref, err := origin.ParseReference(image)
	if err != nil {
		return err
	}
	repo, err := c.Repository(ref)
	if err != nil {
		return err
	}
	_, err = repo.Resolve(ctx, "")
	return err
}

// doctorContainerd looks at a containerd that is to pull through muster.
func doctorContainerd(d *doctor) {
	text := string(readOr(containerdConfig))
	if !strings.Contains(text, runtimes.SnapshotterName) {
		return
	}
	for _, f := range runtimes.Findings(text) {
		if f.Harmless {
			d.ok("containerd", "%s", strings.TrimSuffix(f.Text+"; "+f.Remedy, "; "))
		} else {
			d.bad(levelWarn, "containerd", f.Remedy, "%s", f.Text)
		}
	}
}
