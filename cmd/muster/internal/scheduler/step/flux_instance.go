package step

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/muster-hpc/muster/cmd/muster/internal/container/jobopts"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/job"
	"github.com/muster-hpc/muster/jobhooks/flux"
)

const (
	varRootfs = "MUSTER_ROOTFS"
	// varNameScope passes step.NameScope to a Flux instance. An instance that inherits its image shares its parent's named containers.
	varNameScope = "MUSTER_INSTANCE"
)

// inheritedSettings returns the options that a job inherits, and sets its NameScope. These are the options of the enclosing Flux
// instance, except that a new instance without its own image inherits those of the batch job that submitted it, as a Slurm job does.
func (r *Hooks) inheritedSettings(s *step, spec *flux.Spec) ([]jobopts.Setting, error) {
	enclosing, err := instanceSettings(r.Getenv)
	s.NameScope = s.Instance
	if len(enclosing) > 0 {
		s.NameScope = r.Getenv(varNameScope)
	}
	if err != nil || !job.MayInheritImage(spec) || len(enclosing) > 0 && !r.isFromNestedBatch(s) {
		return enclosing, err
	}
	s.NameScope = s.Number
	own, _ := spec.Options() // ignore the error, which ConfigureFlux reports later
	settings, err := instanceSettings(s.Getenv)
	if jobopts.Has(settings, "save") && own["save"] == "" && s.Speaks() {
		r.plugin.say("this job does not inherit muster.save, which would replace the file of the job that submitted it")
	}
	return slices.DeleteFunc(settings, func(setting jobopts.Setting) bool { return setting.Is("save") }), err
}

// isFromNestedBatch reports whether a job was submitted by a nested batch job that has other options than the enclosing instance. That
// happens when the nested job's script runs 'flux --parent batch'.
func (r *Hooks) isFromNestedBatch(s *step) bool {
	hasImageVariable := s.Getenv(flux.VarImage) != "" || slices.Contains(s.Environ, flux.VarImage+"=") // it is empty for image=none
	differs := func(name string) bool { return s.Getenv(name) != r.Getenv(name) }
	options := []string{flux.VarImage, flux.VarBind, flux.VarReady, flux.VarOptions}
	return hasImageVariable && !differs(flux.VarJob) && slices.ContainsFunc(options, differs)
}

// instanceSettings returns the options that passToInstance has put into an environment.
func instanceSettings(getenv func(string) string) ([]jobopts.Setting, error) {
	if getenv(flux.VarJob) == "" || getenv(flux.VarImage) == "" {
		return nil, nil
	}
	var settings []jobopts.Setting
	for _, o := range [][2]string{{"image", flux.VarImage}, {"image-ready", flux.VarReady}, {"image-bind", flux.VarBind}} {
		if value := getenv(o[1]); value != "" {
			settings = append(settings, jobopts.Setting{Name: o[0], Value: value})
		}
	}
	return jobopts.Decode(jobopts.Encode(settings) + getenv(flux.VarOptions))
}

// passToInstance puts a job's options into the environment of its brokers. Image files and directories get absolute paths,
// because the script may change its working directory.
func (r *Hooks) passToInstance(ctx context.Context, s step, spec *flux.Spec, settings []jobopts.Setting) error {
	if s.Image == "" {
		return r.enterStep(ctx, s, errors.New("the options of 'flux batch' and 'flux alloc' need muster.image"))
	}
	if script, isBatch := spec.Script(); isBatch && !s.Options.AllowsScript(script) {
		return r.enterStep(ctx, s, errors.New("the job has an image, but its script starts no job and no container, so it would run on "+
			"the host; put 'flux run' before the program, or add -o muster.host-script if the script is meant to run on the host"))
	}
	if s.Options.Save != "" && s.Speaks() {
		r.plugin.say("muster.save applies to each job in this instance that has no muster.image of its own; " +
			"the script runs on the host, so without such a job nothing is saved")
	}
	var binds []string
	var others []jobopts.Setting
	ready := ""
	for _, setting := range settings {
		switch {
		case setting.Is("bind"):
			binds = append(binds, setting.Value)
		case setting.Is("ready"):
			ready = setting.Value
		case !setting.Is("image"):
			others = append(others, setting)
		}
	}
	// Rewrite the mount settings to use absolute image paths. Skip this if an image name contains a comma, because the comma would be
	// parsed as a separator between two mounts.
	if !slices.ContainsFunc(s.Options.Mounts, func(m jobopts.Mount) bool { return strings.Contains(m.Image, ",") }) {
		others = slices.DeleteFunc(others, func(setting jobopts.Setting) bool { return setting.Is("mount") })
		for _, m := range s.Options.Mounts {
			others = append(others, jobopts.Setting{Name: "muster.mount", Value: m.Image + ":" + m.Target})
		}
	}
	export := func(name, value string) { r.plugin.tell("env", name+"="+value) }
	export(flux.VarJob, s.Stage())
	export(flux.VarImage, s.Image)
	export(flux.VarBind, strings.Join(binds, ","))
	export(flux.VarReady, ready)
	if len(others) > 0 || s.Getenv(flux.VarOptions) != "" {
		export(flux.VarOptions, jobopts.Encode(others))
	}
	if !s.InheritedImage {
		s.NameScope = s.Number
	}
	if s.NameScope != "" || s.Getenv(varNameScope) != "" {
		export(varNameScope, s.NameScope)
	}
	// Ignore the error: the jobs inside the instance read the same record and report the error then.
	record, _ := job.ReadRecord(r.records.Path(s.Stage()) + job.UserSuffix)
	if record.Rootfs != "" && record.Image == s.Image {
		export(varRootfs, record.Rootfs)
	} else if s.Getenv(varRootfs) != "" {
		r.plugin.tell("unset", varRootfs)
	}
	r.plugin.tell("host", "an instance")
	return nil
}

// forgetSubmitter unsets the environment variables that describe the submitting job, unless the step runs inside that job. The Flux
// shell's lua.d script does the same when it does not load the plug-in.
func (r *Hooks) forgetSubmitter(s *step) {
	if submitter := s.Getenv(flux.VarJob); submitter != "" && submitter != r.Getenv(flux.VarJob) {
		r.plugin.tell("unset", flux.VarJob)
		r.plugin.tell("unset", varRootfs)
	}
}
