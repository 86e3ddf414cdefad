package main

import (
	"fmt"
	"log/slog"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/muster-hpc/muster/agent/control"
	"github.com/muster-hpc/muster/cmd/muster/internal/cli/render"
	"github.com/muster-hpc/muster/cmd/muster/internal/config"
	"github.com/muster-hpc/muster/cmd/muster/internal/container"
	"github.com/muster-hpc/muster/cmd/muster/internal/scheduler/step"
	"github.com/muster-hpc/muster/internal/hostpath"
)

// Short names for what most commands use of the config package.
type (
	Config = config.Config
	Size   = config.Size
)

// DefaultConfigFile is read when it exists and --config does not name another file.
const DefaultConfigFile = config.DefaultFile

func defaults() Config { return config.Default() }

// load reads and validates the configuration. Any failure is a usage error.
func load(file string, flags *pflag.FlagSet) (Config, error) {
	c, warnings, err := config.LoadTolerant(file, flags)
	if err != nil {
		return c, usage(err)
	}
	logMistakes(warnings)
	return c, nil
}

func logMistakes(warnings []error) {
	for _, mistake := range warnings {
		slog.Warn("a setting may have no effect", "cause", mistake)
	}
}

// flags gives root a flag for each setting.
func (a *app) flags(root *cobra.Command) {
	f := root.PersistentFlags()
	f.String("config", "", "configuration file (default "+DefaultConfigFile+" where it exists)")
	f.BoolVarP(&a.quiet, "quiet", "q", false, "no progress and no notes, only results and errors")
	config.AddFlags(f)
}

// agentClients are the commands that work with the node's agent. They use the settings that it has in effect.
var agentClients = []string{"hook", "importer", "stage", "unstage", "prestage", "status", "report", "health"}

// services are the commands whose standard error goes to a log collector.
var services = []string{"agent", "hook", "kubernetes"}

// isOneOf reports whether cmd is one of the named top-level commands, or a subcommand of one of them.
func isOneOf(cmd *cobra.Command, names []string) bool {
	words := strings.Fields(cmd.CommandPath())
	return len(words) > 1 && slices.Contains(names, words[1])
}

// configure reads the configuration for cmd and sets up the log.
func (a *app) configure(cmd *cobra.Command) (err error) {
	file, _ := cmd.Flags().GetString("config")
	var warnings []error
	if isOneOf(cmd, agentClients) {
		a.cfg, a.snapshot, err = config.LoadEffective(file, cmd.Flags())
	} else {
		a.cfg, warnings, err = config.LoadTolerant(file, cmd.Flags())
	}
	if err != nil && cmd.Name() == "activate" && config.MayHavePolicy() { // without the wrapper, the shell would run any image
		a.cfg, warnings, err = defaults(), []error{err}, nil
	}
	if err != nil {
		if cmd.Name() == "step" {
			step.RefuseStep(a.out, err)
		}
		return usage(err)
	}
	if a.control, err = control.Dial(a.cfg.Agent.Socket); err != nil {
		return err
	}
	if file != "" {
		if a.configFile, err = hostpath.Abs(file); err != nil {
			return err
		}
	}
	if err := a.openLog(isOneOf(cmd, services)); err != nil {
		return err
	}
	if !a.quiet && !container.IsServer() { // whose parent has read the same configuration
		logMistakes(warnings)
	}
	return nil
}

// openLog makes slog write to standard error as configured. By default, commands other than services log plain sentences.
func (a *app) openLog(isService bool) error {
	var level slog.Level
	if err := level.UnmarshalText([]byte(a.cfg.Log.Level)); err != nil {
		return usage(err)
	}
	a.level.Set(level)
	o := &slog.HandlerOptions{Level: &a.level}
	switch auto := a.cfg.Log.Format == "auto"; {
	case auto && !isService && level > slog.LevelDebug:
		slog.SetDefault(slog.New(render.Sentences(a.err, &a.level)))
	case a.cfg.Log.Format == "text" || auto && render.IsTerminal(a.err):
		slog.SetDefault(slog.New(slog.NewTextHandler(a.err, o)))
	default:
		slog.SetDefault(slog.New(slog.NewJSONHandler(a.err, o)))
	}
	return nil
}

func configTopic() *cobra.Command {
	var b strings.Builder
	b.WriteString(`Each setting is a key of the configuration file, a flag and an environment variable. Flags
override the environment, which overrides the file (` + DefaultConfigFile + `, or --config).
share/muster/agent.yaml, under /usr or /usr/local, is a sample that explains every key.

`)
	c := defaults()
	for _, s := range config.Settings(&c) {
		fmt.Fprintf(&b, "  %s\n      --%s  %s\n      %s\n", s.Key, s.Flag(), s.Variable(), s.Help)
		if list, _ := s.Value.Interface().([]string); len(list) > 0 {
			fmt.Fprintf(&b, "      default: %s\n", strings.Join(list, ","))
		} else if !s.Value.IsZero() {
			fmt.Fprintf(&b, "      default: %v\n", s.Value)
		}
	}
	return &cobra.Command{Use: "config", Short: "every setting: key, flag and environment variable", Long: b.String()}
}
